"""Keeps one connection to Ceph for the agent. Requests and replies are JSON lines."""

import json
import os
import re
import sys
import threading

import cephfs
import rados

# Ceph prints these, although JSON does not have them.
NOT_A_NUMBER = re.compile(r'(?<=":)-?(nan|inf)\b')

conf, timeout, user = sys.argv[1:]
cluster = rados.Rados(name=user, conffile=conf, conf={"rados_mon_op_timeout": timeout})
try:
    cluster.connect()
except (rados.PermissionDeniedError, rados.PermissionError):
    print("refused", flush=True)
    os._exit(1)
file_system = cephfs.LibCephFS(rados_inst=cluster)
file_system.init()
printing = threading.Lock()
# A command to a lost MDS can wait for ever. After too many, the agent starts this anew.
telling = threading.Semaphore(32)


def send(mds: str, command: str) -> tuple[int, bytes, str]:
    result: tuple[int, bytes, str]
    if not mds:
        # The input is a keyring, which must not reach Ceph's audit log with the command.
        fields = json.loads(command)
        data = fields.pop("input", "").encode()
        result = cluster.mon_command(json.dumps(fields), data)
    elif telling.acquire(blocking=False):
        try:
            result = file_system.mds_command(mds, command, b"")
        finally:
            telling.release()
    else:
        os._exit(1)
    return result


def answer(number: int, mds: str, command: str) -> None:
    code, output, message = send(mds, command)
    if code == 0:
        result = {"Ok": NOT_A_NUMBER.sub("0", output.decode(errors="replace"))}
    else:
        result = {"Err": message or os.strerror(-code)}
    with printing:
        print(json.dumps([number, result]), flush=True)


print("connected", flush=True)
for line in sys.stdin:
    threading.Thread(target=answer, args=json.loads(line), daemon=True).start()
# An orderly exit would wait for Ceph.
os._exit(0)
