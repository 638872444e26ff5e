"""Reads deploy/Dockerfile and deploy/compose.yaml."""

import json
import re
from pathlib import Path
from typing import Any

import yaml

DEPLOY = Path(__file__).parents[2] / "deploy"
DOCKERFILE = (DEPLOY / "Dockerfile").read_text()


def image_variables() -> dict[str, str]:
    """Return the image's environment variables.

    The image must have no CMD, because compose cannot remove one and its flags would override all variables.
    """
    assert not re.search(r"^CMD", DOCKERFILE, re.MULTILINE)
    return dict(re.findall(r"\b(ETCD_\w+)=(\S+)", DOCKERFILE))


def image_command(instruction: str) -> list[str]:
    [command] = re.findall(rf"(?m)^{instruction} [^[]*(.*)", DOCKERFILE)
    return json.loads(command)


def compose_services(text: str = "", **variables: str) -> dict[str, Any]:
    """Return the services of a compose file, by default ours, with `variables` in compose's own environment."""

    def interpolated(found: re.Match[str]) -> str:
        return json.dumps(variables.get(found[1], found[2])) if found[1] else "$"

    text = text or (DEPLOY / "compose.yaml").read_text()
    return yaml.safe_load(re.sub(r"\$\$|\$\{(\w+):-(.*?)\}", interpolated, text))["services"]
