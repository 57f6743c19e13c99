"""Prints the tables of iptables-legacy for a recording. Reading them takes unsafe code, which lb-linux forbids."""

import ctypes
import socket
import struct

IPT_SO_GET_INFO, IPT_SO_GET_ENTRIES = 64, 65
libc = ctypes.CDLL(None, use_errno=True)


def query(sock, level, option, argument, length):
    buffer = ctypes.create_string_buffer(argument, length)
    if libc.getsockopt(sock.fileno(), level, option, buffer, ctypes.byref(ctypes.c_uint(length))):
        raise OSError(ctypes.get_errno(), "getsockopt")
    return buffer.raw


for version, family, level in [("ip", socket.AF_INET, socket.SOL_IP), ("ip6", socket.AF_INET6, socket.IPPROTO_IPV6)]:
    with socket.socket(family, socket.SOCK_DGRAM) as sock, open(f"/proc/self/net/{version}_tables_names") as names:
        for name in names.read().split():
            info = query(sock, level, IPT_SO_GET_INFO, name.encode(), 84)
            valid_hooks, *offsets, size = struct.unpack("32x I 5I 24x I", info)
            entries = query(sock, level, IPT_SO_GET_ENTRIES, struct.pack("32s I", name.encode(), size), 40 + size)[40:]
            hooks = ",".join(f"{offset}={hook}" for hook, offset in enumerate(offsets) if valid_hooks >> hook & 1)
            print(f"{version} {name} {hooks}: {entries.hex()}")
