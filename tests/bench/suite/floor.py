"""The least that checked, durable copies cost: plain loops that read, hash, encrypt and write."""

import hashlib
import os
import socket
import ssl
import time
from concurrent.futures import ThreadPoolExecutor

from bench.suite.costs import MIB

FLOOR = "the floor"


def floor_ms(site, files, *, local_copies=1, remote_copies=0):
    """Returns the CPU time of copying the files. Each remote copy goes through TLS."""
    folder = site.workspace.cleared("floor")
    folder.mkdir()
    server = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    server.load_cert_chain(*site.tls)
    client = ssl.create_default_context(cafile=site.tls.certificate)
    client.check_hostname = False

    def receive(number, plain):
        with server.wrap_socket(plain, server_side=True) as link, link.makefile("rb") as stream:
            for index, file in enumerate(files):
                _keep(stream, file.stat().st_size, folder / f"remote-{number}-{index}")
            link.sendall(b".")

    def send(plain):
        with client.wrap_socket(plain) as link:
            for file in files:
                with file.open("rb") as source:
                    while piece := source.read(MIB):
                        link.sendall(piece)
            link.recv(1)

    before_s = time.process_time()
    for index, file in enumerate(files * local_copies):
        with file.open("rb") as source:
            _keep(source, file.stat().st_size, folder / f"local-{index}")
    with ThreadPoolExecutor(1) as threads:
        for number in range(remote_copies):
            near, far = socket.socketpair()
            receiving = threads.submit(receive, number, far)
            send(near)
            receiving.result()
    used_s = time.process_time() - before_s

    site.workspace.cleared("floor")
    return 1000 * used_s


def _keep(source, size, path):
    digest = hashlib.sha256()
    with path.open("wb", buffering=0) as target:
        for start in range(0, size, MIB):
            piece = source.read(min(MIB, size - start))
            digest.update(piece)
            target.write(piece)
        os.fsync(target.fileno())
