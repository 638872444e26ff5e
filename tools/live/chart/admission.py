"""Checks that the API server admits the chart in a namespace with a ResourceQuota and the restricted profile.

Both rules apply only when a pod is created, so every pod template is also submitted as a pod, in a dry run.
"""

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import yaml

from tests.compat.suites.kubernetes import Api
from tests.project.docs.pages import blocks
from tests.support.waiting import wait_for
from tools.live.chart.pod import DEFAULT, ROOT, read
from tools.live.chart.steps import JOB_RESOURCES, shell

QUOTA = "requests.cpu=4,requests.memory=4Gi,limits.memory=16Gi"  # for five members and the jobs
RENDER = "helm template kvstore ~/kvstore/deploy/chart"
RESTORE = "--set replicas=1,restore=backup.db"


def restrict_namespace(api: Api) -> None:
    shell("kubectl label namespace default pod-security.kubernetes.io/enforce=restricted")
    shell(f"kubectl create quota compute --hard={QUOTA}")
    wait_for(lambda: "used" in read(api, f"{DEFAULT}/resourcequotas/compute")["status"], "the quota is in force")


def check_admission(api: Api) -> str:
    """Submit the chart with only jobResources and with the manual's example values, and return a summary."""
    example, _metrics_example = blocks(ROOT / "docs/operations/kubernetes.md", "yaml")
    values = Path.home() / "values.yaml"
    values.write_text(example)
    shell(f"kubectl create serviceaccount {yaml.safe_load(example)['serviceAccountName']}")
    shell("kubectl create serviceaccount kvstore-key")  # the dry run of the key's pod needs it

    admitted = 0
    for options in (JOB_RESOURCES, f"{JOB_RESOURCES} {RESTORE}", f"-f {values}", f"-f {values} {RESTORE}"):
        shell(f"{RENDER} {options} | kubectl apply --server-side --dry-run=server --warnings-as-errors -f -")
        for spec in _pod_specs(options):
            status, response = _submit(api, spec)
            assert status == 201, response
            admitted += 1

    _check_rules_are_enforced(api)
    shell("kubectl delete serviceaccount kvstore-key")
    return f"{admitted} pods admitted; refused without resources, and without a security context"


def _check_rules_are_enforced(api: Api) -> None:
    for field, reason in (("resources", "failed quota"), ("securityContext", "violates PodSecurity")):
        for spec in _pod_specs(JOB_RESOURCES):
            del spec["containers"][0][field]
            status, response = _submit(api, spec)
            assert status == 403, response
            assert reason in response["message"], response


def _pod_specs(options: str) -> Iterator[Any]:
    """Yield the specs of the pods that Kubernetes' controllers would create for the chart."""
    for document in yaml.safe_load_all(shell(f"{RENDER} {options}")):
        match document:
            case {"kind": "Job", "spec": job} | {"kind": "CronJob", "spec": {"jobTemplate": {"spec": job}}}:
                yield job["template"]["spec"]
            case {"kind": "StatefulSet", "spec": {"template": {"spec": spec}}}:
                spec["volumes"].append({"name": "data", "persistentVolumeClaim": {"claimName": "data-kvstore-0"}})
                yield spec


def _submit(api: Api, spec: Any) -> tuple[int, Any]:
    pod = {"metadata": {"name": "candidate"}, "spec": spec}
    return api("POST", f"{DEFAULT}/pods?dryRun=All&fieldValidation=Strict", pod)
