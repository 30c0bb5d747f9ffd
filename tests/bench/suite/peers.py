"""The servers that quorepo is compared with: git behind nginx or sshd, Gitea and etcd."""

import contextlib
import os
import re
import shutil
from pathlib import Path
from typing import NamedTuple

from support.edge import free_ports
from support.gitea import Gitea
from support.nginx import running_nginx
from support.waiting import listens

from bench.suite.processes import Process, running

_NGINX_SERVER = """server {{
    listen 7420 ssl;
    ssl_protocols TLSv1.3;
    ssl_certificate /etc/nginx/quorepo.pem;
    ssl_certificate_key /etc/nginx/quorepo.key;
    client_max_body_size 0;
    location / {{
        fastcgi_pass unix:{root}/cgi;
        fastcgi_buffering off;
        fastcgi_buffer_size 256k;
        fastcgi_buffers 4 256k;
        fastcgi_read_timeout 1h;
        fastcgi_param SCRIPT_FILENAME {root}/backend;
        fastcgi_param GIT_PROJECT_ROOT {root}/git;
        fastcgi_param GIT_HTTP_EXPORT_ALL 1;
        fastcgi_param GIT_CONFIG_GLOBAL {root}/gitconfig;
        fastcgi_param PATH_INFO $uri;
        fastcgi_param QUERY_STRING $query_string;
        fastcgi_param REQUEST_METHOD $request_method;
        fastcgi_param CONTENT_TYPE $content_type;
        fastcgi_param CONTENT_LENGTH $content_length;
    }}
}}"""
# fcgiwrap does not wait for its children, so they write down their own CPU time.
_BACKEND = "#!/bin/bash\n{programs}/git-http-backend\ntimes >>{times}\n"
_GITEA_SETTINGS = "[webhook]\nALLOWED_HOST_LIST = loopback\n[cron]\nENABLED = false\n"


class Tls(NamedTuple):
    certificate: Path
    key: Path


class GitServer(NamedTuple):
    """Serves the bare repositories in the workspace's folder `git`."""

    name: str
    base_url: str
    busy_s: object  # the clock of its CPU time
    pid: int

    def url(self, repository):
        return f"{self.base_url}/{repository}.git"


@contextlib.contextmanager
def git_behind_nginx(git):
    """Yields the `GitServer`, and a new certificate that the other servers can use too."""
    root = git.workspace.folder
    times = root / "times"
    times.touch()
    (root / "backend").write_text(_BACKEND.format(programs=git.line("--exec-path"), times=times))
    (root / "backend").chmod(0o700)

    def busy_s():
        of_children = "".join(times.read_text().splitlines()[1::2])
        ended_s = sum(
            60 * int(m) + float(s) for m, s in re.findall(r"(\d+)m([\d.]+)s", of_children)
        )
        return ended_s + cgi.cpu_s() + Process(nginx.pid).cpu_s()

    command = ["fcgiwrap", "-s", f"unix:{root}/cgi"]
    with (
        running(git.workspace, "fcgiwrap", command, (root / "cgi").exists) as cgi,
        running_nginx(root, _NGINX_SERVER.format(root=root)) as nginx,
    ):
        server = GitServer(f"nginx, {git.name}", f"https://{nginx.address}", busy_s, cgi.pid)
        yield server, Tls(nginx.certificate, nginx.key)


@contextlib.contextmanager
def git_behind_sshd(git):
    """Yields a `GitServer` that accepts only the workspace's key."""
    workspace, root = git.workspace, git.workspace.folder
    if os.getuid() == 0:
        Path("/run/sshd").mkdir(exist_ok=True)  # for its separation of privileges

    (port,) = free_ports(1)
    address = f"127.0.0.1:{port}"
    settings = {
        "ListenAddress": address,
        "HostKey": workspace.ssh_key,
        "AuthorizedKeysFile": workspace.ssh_key.with_suffix(".pub"),
        "StrictModes": "no",
        "PidFile": "none",
        "UsePAM": "no",
        "PasswordAuthentication": "no",
        "AcceptEnv": "GIT_PROTOCOL",
        "SetEnv": f"HOME={root} GIT_CONFIG_GLOBAL={root}/gitconfig PATH={git.program.parent}:/bin",
    }
    command = [shutil.which("sshd"), "-De", "-f", "none"]
    command += [f"-o{name}={value}" for name, value in settings.items()]
    with running(workspace, "sshd", command, lambda: listens(address)) as sshd:
        yield GitServer(f"sshd, {git.name}", f"ssh://{address}{root}/git", sshd.busy_s, sshd.pid)


@contextlib.contextmanager
def running_gitea(workspace, tls=None):
    """Yields the `Gitea` and its `Process`."""
    with Gitea(workspace.folder / "gitea", _GITEA_SETTINGS, tls) as gitea:
        yield gitea, Process(gitea.pid)


class Etcd(NamedTuple):
    url: str
    etcdctl: tuple  # the command, with the options that reach this member
    process: Process


@contextlib.contextmanager
def running_etcd(workspace, tls):
    """Yields a new `Etcd` of one member, which has the key "key"."""
    address, peer_address = (f"127.0.0.1:{port}" for port in free_ports(2))
    url, peer_url = f"https://{address}", f"http://{peer_address}"
    options = {
        "data-dir": workspace.cleared("etcd"),
        "listen-client-urls": url,
        "advertise-client-urls": url,
        "listen-peer-urls": peer_url,
        "initial-advertise-peer-urls": peer_url,
        "initial-cluster": f"default={peer_url}",
        "cert-file": tls.certificate,
        "key-file": tls.key,
    }
    command = ["etcd", *(f"--{name}={value}" for name, value in options.items())]
    etcdctl = "etcdctl", f"--endpoints={url}", f"--cacert={tls.certificate}"
    etcdctl += "--command-timeout=60s", "--dial-timeout=60s"
    with running(workspace, "etcd", command, lambda: listens(address)) as process:
        workspace.run(*etcdctl, "put", "key", "value")
        yield Etcd(url, etcdctl, process)
