"""Echoes TCP and UDP on port 8081 without arguments. With PROTOCOL ADDRESS PORT SIZE, checks the echo of random bytes."""
import os
import socket
import sys
import threading


def echo_stream(stream):
    with stream:
        while data := stream.recv(1 << 16):
            stream.sendall(data)


def echo_datagrams():
    server = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    server.bind(("", 8081))
    while True:
        server.sendto(*server.recvfrom(1 << 16))


def serve():
    threading.Thread(target=echo_datagrams, daemon=True).start()
    server = socket.create_server(("", 8081))
    while True:
        threading.Thread(target=echo_stream, args=server.accept()[:1], daemon=True).start()


def check(protocol, address, port, size):
    client = socket.socket(socket.AF_INET, socket.SOCK_STREAM if protocol == "tcp" else socket.SOCK_DGRAM)
    client.settimeout(20)
    client.connect((address, int(port)))
    data, echo = os.urandom(int(size)), bytearray()
    threading.Thread(target=client.sendall, args=[data], daemon=True).start()
    while len(echo) < len(data) and (part := client.recv(1 << 16)):
        echo += part
    assert echo == data, f"{len(echo)} bytes came back, or they differ"


check(*sys.argv[1:]) if sys.argv[1:] else serve()
