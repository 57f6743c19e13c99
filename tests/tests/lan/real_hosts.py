"""The server and the client of real_hosts.rs.

serve NAME      answers TCP and UDP on port 8080 with NAME, the client's address and the request
ask PROTOCOL ADDRESS PORT SIZE      prints the server's name and the address that it has seen
lwip ADDRESS PORTxN...    connects eight times to each port with lwIP on tap0, the first four N at a time, and prints the results
link-taps NAME NAME      creates two tap devices and passes frames between them, as a hypervisor does
clear-protocols      removes Naru's IFA_PROTO from all addresses, and prints their number
"""
import concurrent.futures
import contextlib
import ctypes
import errno
import fcntl
import os
import select
import socket
import struct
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


def connect_with_lwip(address, *ports):
    os.environ["PRECONFIGURED_TAPIF"] = "tap0"
    lwip = ctypes.CDLL("liblwip.so", use_errno=True)
    interface, is_up = ctypes.create_string_buffer(4096), threading.Event()

    @ctypes.CFUNCTYPE(None, ctypes.c_void_p)
    def add_interface(_):
        own, mask, gateway = map(socket.inet_aton, ("10.9.0.2", "255.255.255.0", "10.9.0.1"))
        lwip.netif_add(interface, own, mask, gateway, None, lwip.tapif_init, lwip.tcpip_input)
        for step in (lwip.netif_set_default, lwip.netif_set_link_up, lwip.netif_set_up):
            step(interface)
        is_up.set()

    def connect(port):
        peer = struct.pack("H", socket.AF_INET) + struct.pack("!H4s8x", int(port), socket.inet_aton(address))
        client = lwip.lwip_socket(socket.AF_INET, socket.SOCK_STREAM, 0)
        result = errno.errorcode[ctypes.get_errno()] if lwip.lwip_connect(client, peer, len(peer)) else "served"
        lwip.lwip_close(client)
        return result

    lwip.tcpip_init(add_interface, None)
    is_up.wait()
    for port, at_once in (text.split("x") for text in ports):
        with concurrent.futures.ThreadPoolExecutor(int(at_once)) as pool:
            results = list(pool.map(connect, [port] * 4))
        print(*sorted({*results, *map(connect, [port] * 4)}), flush=True)
    # The threads of lwIP never end.
    os._exit(0)


def link_taps(*names):
    set_interface, tap_without_header = 0x400454CA, 0x1002
    taps = [os.open("/dev/net/tun", os.O_RDWR) for _ in names]
    for tap, name in zip(taps, names):
        fcntl.ioctl(tap, set_interface, struct.pack("16sH", name.encode(), tap_without_header))
    while True:
        for tap in select.select(taps, [], [])[0]:
            # A tap that is down refuses frames.
            with contextlib.suppress(OSError):
                os.write(taps[1 - taps.index(tap)], os.read(tap, 65535))


def clear_protocols():
    new_address, get_address, dump, replace = 20, 22, 0x301, 0x101
    mark = struct.pack("HHB", 5, 11, 78)
    netlink = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW)
    netlink.send(struct.pack("IHHII8x", 24, get_address, dump, 0, 0))
    marked, unread = [], b""
    while True:
        unread = unread or netlink.recv(65536)
        length, kind = struct.unpack_from("IH", unread)
        if kind != new_address:
            break
        payload, unread = unread[16:length], unread[length:]
        if mark in payload:
            marked.append(payload.replace(mark, mark[:-1] + bytes(1)))
    for payload in marked:
        netlink.send(struct.pack("IHHII", 16 + len(payload), new_address, replace, 0, 0) + payload)
    print(len(marked))


COMMANDS = {
    "serve": lambda _: serve(),
    "ask": ask,
    "lwip": connect_with_lwip,
    "link-taps": link_taps,
    "clear-protocols": clear_protocols,
}
COMMANDS[sys.argv[1]](*sys.argv[2:])
