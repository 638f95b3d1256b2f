"""RocksDB with synced writes, and a memtable so small that it compacts all the time."""

import itertools

from rocksdict import Options, Rdict, WriteOptions
from witness import DIR, log, value, verify

options = Options(raw_mode=True)
options.set_paranoid_checks(True)
options.set_write_buffer_size(64 << 10)
options.set_manifest_preallocation_size(64 << 10)
db = Rdict(str(DIR / "rocks"), options)
synced = WriteOptions()
synced.sync = True
db.set_write_options(synced)
# Reading verifies the checksum of every block.
rows = list(db.items())
assert rows == [(n.to_bytes(8), value(n)) for n in range(1, len(rows) + 1)]
verify(len(rows))
for number in itertools.count(len(rows) + 1):
    db[number.to_bytes(8)] = value(number)
    log("ack", number)
