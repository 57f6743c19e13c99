"""Requests a URL repeatedly, each time on a new connection, and prints one line per request:
its end time in seconds, the MAC address of the URL's host at that time, and the response body,
or `!` and the error.

Usage: probe.py URL TIMEOUT COUNT PAUSE. Sends COUNT requests (0: until SIGTERM), one every PAUSE
seconds.
"""

import signal
import sys
import time
import urllib.request
from urllib.parse import urlsplit


def link_address(host):
    with open("/proc/net/arp") as table:
        entries = [line.split() for line in table]
    return next((entry[3] for entry in entries if entry[0] == host), "-")


url, bound, count, pause = sys.argv[1], float(sys.argv[2]), int(sys.argv[3]), float(sys.argv[4])
signal.signal(signal.SIGTERM, lambda *_: sys.exit(0))
number = 0
while count == 0 or number < count:
    number += 1
    started = time.monotonic()
    try:
        with urllib.request.urlopen(url, timeout=bound) as answer:
            what = answer.read().decode().strip()
    except OSError as error:
        what = f"! {error}"
    print(f"{time.monotonic():.3f} {link_address(urlsplit(url).hostname)} {what}", flush=True)
    time.sleep(max(0.0, started + pause - time.monotonic()))
