"""The server and the client of real_hosts.rs.

serve NAME      answers TCP and UDP on port 8080 with NAME, the client's address and the request
ask PROTOCOL ADDRESS PORT SIZE      prints the server's name and the address that it has seen
"""
import os
import socket
import sys
import threading

IP_MTU_DISCOVER, IP_PMTUDISC_DONT = 10, 0


def answer(peer, request):
    return f"{sys.argv[2]} {peer[0].removeprefix('::ffff:')}\n".encode() + request


def serve_udp():
    server = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
    server.setsockopt(socket.IPPROTO_IP, IP_MTU_DISCOVER, IP_PMTUDISC_DONT)
    server.bind(("", 8080))
    while True:
        request, peer = server.recvfrom(65535)
        server.sendto(answer(peer, request), peer)


def serve():
    threading.Thread(target=serve_udp, daemon=True).start()
    server = socket.create_server(("", 8080), family=socket.AF_INET6, dualstack_ipv6=True)
    while True:
        try:
            stream, peer = server.accept()
            with stream:
                stream.settimeout(2)
                stream.sendall(answer(peer, stream.recv(1000)))
        except OSError as error:
            print(error)


def ask(protocol, address, port, size):
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    client = socket.socket(family, socket.SOCK_STREAM if protocol == "tcp" else socket.SOCK_DGRAM)
    client.settimeout(3)
    client.connect((address, int(port)))
    request = os.urandom(int(size))
    client.send(request)
    head, _, echo = client.recv(65535).partition(b"\n")
    assert echo == request
    print(head.decode())


serve() if sys.argv[1] == "serve" else ask(*sys.argv[2:])
