"""What deploy/ says of the product is true."""

import importlib
import json
import re
import shlex
from pathlib import Path
from typing import Any

import yaml

from quorepo.storage.errors import FatalError

ROOT = Path(__file__).parents[3]


def test_systemd_restarts_a_node_unless_its_configuration_is_wrong() -> None:
    unit = (ROOT / "deploy" / "systemd" / "quorepo.service").read_text()
    prevented = re.search(r"^RestartPreventExitStatus=(.*)$", unit, re.MULTILINE)
    assert prevented is not None
    assert set(prevented[1].split()) == {str(FatalError.EXIT_CONFIG)}


def test_the_containers_survive_a_reboot() -> None:
    assert {service["restart"] for service in compose()["services"].values()} == {"unless-stopped"}


# ---- the container, the compose file and the unit are one thing


def dockerfile() -> list[tuple[str, str]]:
    """The instructions of the Dockerfile, continued lines joined."""
    text = (ROOT / "deploy" / "Dockerfile").read_text()
    lines = [line for line in text.splitlines() if line.strip() and not line.startswith("#")]
    joined = re.sub(r"\\\n\s*", "", "\n".join(lines))
    return [(line.split(None, 1)[0], line.split(None, 1)[1]) for line in joined.splitlines()]


def last_stage() -> dict[str, str]:
    stage: dict[str, str] = {}
    for name, arguments in dockerfile():
        if name == "FROM":
            stage = {}
        stage[name] = arguments
    return stage


def compose() -> dict[str, Any]:
    document: dict[str, Any] = yaml.safe_load((ROOT / "deploy" / "compose.yaml").read_text())
    return document


def test_the_image_runs_as_an_unprivileged_user() -> None:
    stage = last_stage()
    assert stage["USER"] == "10001:10001"
    assert stage["STOPSIGNAL"] == "SIGTERM", "the supervisor stops its children in order"
    names = [name for name, _ in dockerfile()]
    assert "ADD" not in names
    assert "ENV" not in names, "nothing secret in the image"
    assert "ARG" not in names
    assert names.index("USER") > max(i for i, name in enumerate(names) if name == "RUN")
    for name, arguments in dockerfile():
        if name == "FROM":
            assert re.fullmatch(r"python:3\.\d+-slim-bookworm( AS build)?", arguments)
        if name == "RUN":
            assert "sudo" not in arguments
            assert shlex.split(arguments.replace("&&", ";"))
    assert "pip" not in stage["RUN"], "the last stage downloads nothing"
    assert stage["COPY"] == "--from=build /installed /usr/local", "no layer keeps the wheels"


def test_the_healthcheck_of_the_image_exists() -> None:
    command = json.loads(last_stage()["HEALTHCHECK"].partition("CMD ")[2])
    assert command[:2] == ["python", "-m"]
    assert callable(importlib.import_module(command[2]).main)


def test_the_image_compiles_the_standard_library_of_its_base() -> None:
    """compileall succeeds for a folder that does not exist."""
    stage = last_stage()
    version = stage["FROM"].removeprefix("python:").partition("-")[0]
    assert re.search(rf"compileall [^&]* /usr/local/lib/python{version} ", stage["RUN"])


def test_the_secrets_of_compose_are_in_gitignore_and_dockerignore() -> None:
    (mount,) = (one for one in compose()["services"]["n1"]["volumes"] if "secrets" in one)
    folder = Path(mount).parts[0]
    assert f"/{folder}/" in (ROOT / ".gitignore").read_text().splitlines()
    assert folder in (ROOT / "deploy" / "Dockerfile.dockerignore").read_text().splitlines()


def test_container_image_compose_file_and_systemd_unit_start_a_node_with_the_same_command() -> None:
    stage = last_stage()
    command = json.loads(stage["CMD"])
    assert json.loads(stage["ENTRYPOINT"]) == ["quorepo"]
    services = compose()["services"]
    assert [service["command"] for service in services.values()] == [command] * 3
    unit = (ROOT / "deploy" / "systemd" / "quorepo.service").read_text()
    started = re.search(r"^ExecStart=/usr/local/bin/quorepo (.*)$", unit, re.MULTILINE)
    assert started is not None
    assert started[1].split() == command


def test_compose_services_differ_only_in_hostname_ports_and_data_volume() -> None:
    services = compose()["services"]
    rest = []
    for name, service in services.items():
        assert service["hostname"] == name
        own, *given = service["volumes"]
        assert own == f"{name}:/var/lib/quorepo"
        assert all(volume.endswith(":ro") for volume in given)
        assert service["read_only"]
        assert service["cap_drop"] == ["ALL"]
        rest.append({k: v for k, v in service.items() if k not in ("hostname", "ports", "volumes")})
        rest[-1]["given"] = given
    assert rest[0] == rest[1] == rest[2]
    exposed = last_stage()["EXPOSE"].split()
    inside = {port.partition(":")[2] for s in services.values() for port in s["ports"]}
    assert inside <= set(exposed)
