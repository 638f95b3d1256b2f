"""A worker in Python: python worker.py HOST:PORT [IDENTITY]."""

import queue
import sys
from pathlib import Path

import grpc
from crc32c import crc32c
from dos.v1.checkpoints_pb2 import LineRequest
from dos.v1.checkpoints_pb2_grpc import CheckpointsStub
from dos.v1.common_pb2 import JOURNAL_KIND_RAW, CheckpointId, JournalRef, WorkerRef
from dos.v1.journals_pb2 import AppendData, AppendRequest, OpenAppend, ReadRequest
from dos.v1.journals_pb2_grpc import JournalsStub
from dos.v1.log_pb2 import CommitCheckpoint, NamedOffset, OpenWorker
from dos.v1.workers_pb2_grpc import WorkersStub

worker = WorkerRef(job="python", worker="w1")
log = JournalRef(job="python", worker="w1", journal="log")
data = b"hello from Python\n"
TIMEOUT = 10  # without one, a call waits for ever for a silent server

if len(sys.argv) > 2:
    pem = Path(sys.argv[2]).read_bytes()  # holds the CA, the key and the certificate
    node = grpc.secure_channel(sys.argv[1], grpc.ssl_channel_credentials(pem, pem, pem))
else:
    node = grpc.insecure_channel(sys.argv[1])

with node:
    epoch = WorkersStub(node).Open(OpenWorker(worker=worker), timeout=TIMEOUT).epoch

    # An append stream: its first message opens the journal, and the answer says where that ends.
    journals = JournalsStub(node)
    requests = queue.SimpleQueue[AppendRequest | None]()
    answers = journals.Append(iter(requests.get, None), timeout=TIMEOUT)
    opening = OpenAppend(journal=log, kind=JOURNAL_KIND_RAW, epoch=epoch)
    requests.put(AppendRequest(open=opening))
    at = next(answers).opened.tail
    end = at + len(data)
    appending = AppendData(at=at, data=data, crc32c=crc32c(data))
    requests.put(AppendRequest(data=appending))
    for answer in answers:
        if answer.progress.durable == end:  # a majority has fsynced it
            requests.put(None)  # ends the stream

    # All workers of a job must use the same ids, so each counts its checkpoints.
    checkpoints = CheckpointsStub(node)
    job = checkpoints.Line(LineRequest(job="python"), timeout=TIMEOUT)
    last = next(it.newest for it in job.workers if it.worker == worker.worker)
    new = CheckpointId(rollback_epoch=last.rollback_epoch, number=last.number + 1)
    covers = [NamedOffset(journal="log", offset=end)]
    commit = CommitCheckpoint(worker=worker, epoch=epoch, id=new, offsets=covers)
    checkpoints.Commit(commit, timeout=TIMEOUT)

    for part in journals.Read(ReadRequest(journal=log), timeout=TIMEOUT):
        if crc32c(part.data.data) != part.data.crc32c:
            sys.exit("corrupt data: read it from another server")
        sys.stdout.buffer.write(part.data.data)
