"""Begin or end a node's maintenance."""

import time

from ..module_utils.api import ApiError, path
from ..module_utils.module import Run, main

DOCUMENTATION = """
module: node
short_description: Begin or end a node's maintenance
description: It waits until the VMs have migrated away, or until the node is online.
extends_documentation_fragment: bellwether.cluster.connection
options:
  name:
    description: The node's name or ID.
    type: str
    required: true
  state:
    description: Whether the node takes VMs.
    type: str
    choices: ["maintenance", "online"]
    required: true
  return_vms:
    description: Whether its VMs migrate back. By default the cluster's setting decides.
    type: bool
  timeout_s:
    description: How long to wait. A drain continues after that.
    type: int
    default: 1800
"""

EXAMPLES = """
- bellwether.cluster.node:
    name: n1
    state: maintenance
"""

ARGUMENTS = {
    "name": {"type": "str", "required": True},
    "state": {"type": "str", "choices": ["maintenance", "online"], "required": True},
    "return_vms": {"type": "bool"},
    "timeout_s": {"type": "int", "default": 1800},
}


def work(run: Run) -> None:
    api, route, state = (
        run.api,
        path("nodes", run.options["name"]),
        run.options["state"],
    )
    node, deadline = api.get(route), time.monotonic() + run.options["timeout_s"]
    if not run.changes({"state": node["phase"]}, {"state": state}):
        return
    verb = "resume" if state == "online" else "drain"
    api.send("POST", route + path(verb), {"return_vms": run.options["return_vms"]})
    while (node := api.get(route))["phase"] != state:
        if time.monotonic() > deadline:
            raise ApiError(
                "timeout",
                f"node {node['name']} is still {node['phase']}",
                node["reason"],
            )
        time.sleep(0.5)


if __name__ == "__main__":
    main(ARGUMENTS, work)
