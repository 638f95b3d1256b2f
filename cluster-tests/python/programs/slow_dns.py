"""A name server on loopback that answers every query after 2.5 s: names in `.test` are 127.0.0.1, and no other exists."""

import socket
import threading

server = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
server.bind(("127.0.0.1", 53))
print("serving", flush=True)
while True:
    query, client = server.recvfrom(512)
    question = query[12 : query.index(0, 12) + 5]
    exists = b"\x04test\x00" in question
    is_answered = exists and question[-4:-2] == b"\x00\x01"
    head = query[:2] + bytes(
        [0x81, 0x80 if exists else 0x83, 0, 1, 0, is_answered, 0, 0, 0, 0]
    )
    record = (
        bytes([0xC0, 12, 0, 1, 0, 1, 0, 0, 0, 0, 0, 4, 127, 0, 0, 1])
        if is_answered
        else b""
    )
    threading.Timer(2.5, server.sendto, [head + question + record, client]).start()
