"""A WAN between sites: forwards IPv4 packets between TUN devices after a fixed delay.

Usage: delay_line.py SITES RTT_MS

Site i has the device wan<i> and the addresses 10.<i>.0.0/16. Two files in the working directory
control the line: while cut-<i> exists, site i is disconnected, and `loss` holds the fraction of
packets to drop. The program works on kernels without netem.
"""

import collections
import fcntl
import os
import pathlib
import random
import select
import struct
import sys
import time

TUNSETIFF, IFF_TUN_WITHOUT_HEADER = 0x400454CA, 0x1001
# The offsets of the second byte of the source and destination address in an IPv4 header.
SOURCE_SITE, DESTINATION_SITE = 13, 17


def open_device(site):
    device = os.open("/dev/net/tun", os.O_RDWR | os.O_NONBLOCK)
    fcntl.ioctl(device, TUNSETIFF, struct.pack("16sH22x", b"wan%d" % site, IFF_TUN_WITHOUT_HEADER))
    return device


def read_packets(device):
    try:
        for _ in range(64):
            yield os.read(device, 2048)
    except OSError:
        return


def main():
    devices = {site: open_device(site) for site in range(1, int(sys.argv[1]) + 1)}
    delay = float(sys.argv[2]) / 2000
    in_flight, next_check, loss_file = collections.deque(), 0, pathlib.Path("loss")
    while True:
        timeout = max(0, in_flight[0][0] - time.monotonic()) if in_flight else 0.1
        readable = select.select(devices.values(), [], [], timeout)[0]
        now = time.monotonic()
        if now >= next_check:
            next_check = now + 0.1
            connected = {site for site in devices if not os.path.exists(f"cut-{site}")}
            loss = float(loss_file.read_text() or 0) if loss_file.exists() else 0
        for device in readable:
            for packet in read_packets(device):
                if (
                    packet[0] >> 4 == 4
                    and packet[SOURCE_SITE] in connected
                    and packet[DESTINATION_SITE] in connected
                    and not (loss and random.random() < loss)
                ):
                    in_flight.append((now + delay, devices[packet[DESTINATION_SITE]], packet))
        while in_flight and in_flight[0][0] <= now:
            _, device, packet = in_flight.popleft()
            try:
                os.write(device, packet)
            except OSError:
                pass  # The device is down or its queue is full, so the packet is lost.


main()
