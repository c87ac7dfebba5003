"""Create, change or delete a VM."""

import json

from ..module_utils.module import Run, main

DOCUMENTATION = """
module: vm
short_description: Create, change or delete a VM
description: An option that is left out stays as it is. Hardware changes may wait for the next stop.
extends_documentation_fragment: bellwether.cluster.connection
options:
  name:
    description: Letters, digits and hyphens.
    type: str
    required: true
  state:
    description: With C(present), the power state stays as it is, and a new VM is stopped.
    type: str
    choices: ["present", "running", "stopped", "paused", "saved", "absent"]
    default: present
  description:
    description: One line of text.
    type: str
  pool:
    description: The pool that the VM is in.
    type: str
  vcpus:
    description: The number of vCPUs; 1 by default.
    type: int
  memory_mib:
    description: The memory in MiB; 1024 by default.
    type: int
  max_vcpus:
    description: The number of vCPUs to which the VM can grow while it runs.
    type: int
  max_memory_mib:
    description: The memory to which the VM can grow while it runs.
    type: int
  firmware:
    description: The kind of firmware.
    type: str
    choices: ["bios", "uefi"]
  display:
    description: The graphics adapter.
    type: str
    choices: ["none", "vga"]
  tpm:
    description: Whether the VM has a TPM.
    type: bool
  secure_boot:
    description: Whether Secure Boot is on. It needs UEFI.
    type: bool
  cdrom:
    description: The image in the CD drive; empty for none.
    type: str
  machine:
    description: The machine type. By default, the VM gets C(pc-1) when another option needs that.
    type: str
    choices: ["virt-1", "pc-1"]
  machine_revision:
    description: The revision of the machine type. By default, the cluster chooses it for a new VM or machine type.
    type: int
  boot_order:
    description: The devices that the firmware tries, in this order; empty for the disks, then the CD.
    type: list
    elements: str
    choices: ["disk", "cdrom", "network"]
  oem_strings:
    description: SMBIOS OEM strings.
    type: list
    elements: str
  cdrom2:
    description: The image in the second CD drive; empty for none.
    type: str
  kernel:
    description: The path of a kernel to boot directly.
    type: str
  cmdline:
    description: The command line of that kernel.
    type: str
  restart:
    description: Whether the VM is restarted after a failure.
    type: str
    choices: ["restart", "never"]
  priority:
    description: VMs with a higher priority are restarted first.
    type: int
  fault_tolerance:
    description: Whether the VM has a standby, and what happens if that falls behind.
    type: str
    choices: ["off", "slow-down", "drop"]
  settings:
    description: The settings that have no option here, by their key, such as C(cpu_limit). One that is left out stays as it is.
    type: dict
  encrypt:
    description: Whether all writable disks are encrypted. They cannot be made plain again.
    type: bool
  tags:
    description: Labels for selecting VMs.
    type: dict
  monitor:
    description: Its application monitor.
    type: dict
    suboptions:
      command:
        description: The check that runs in the guest; empty for no monitor.
        type: str
        required: true
      interval_s:
        description: The time between checks; 30 by default.
        type: int
      failures:
        description: The application has failed after this many failed checks in a row; 3 by default.
        type: int
      start_period_s:
        description: Failed checks do not count for this long after a boot; 300 by default.
        type: int
      restart:
        description: Whether a failure restarts the VM.
        type: bool
      delays_dependents:
        description: Whether the VMs that start after this one wait until the check passes.
        type: bool
  values:
    description: Key-value pairs for the guest.
    type: dict
  preferred_owners:
    description: The nodes on which it should run, best first.
    type: list
    elements: str
  affinity:
    description: Its affinity groups, each C(hard) or C(soft).
    type: dict
  anti_affinity:
    description: Its anti-affinity groups, each C(hard) or C(soft).
    type: dict
  possible_owners:
    description: The nodes that may run it; empty for all.
    type: list
    elements: str
  start_after:
    description: The VMs that start before it.
    type: list
    elements: str
  disks:
    description: Its managed disks. One that is left out is detached, and keeps its data. Other disks are left alone.
    type: list
    elements: dict
    suboptions:
      name:
        description: Only the first disk may lack a name. An unattached disk of this name is attached, instead of a new one.
        type: str
      image:
        description: The image that a new disk is a copy of. Ignored later.
        type: str
      size_mib:
        description: The size in MiB, rounded up. A disk can grow, but not shrink.
        type: int
      storage:
        description: A change moves the disk.
        type: str
      bus:
        description: How the guest sees it.
        type: str
        choices: ["virtio", "sata"]
      iops:
        description: The limit of requests per second; 0 for none.
        type: int
      mib_s:
        description: The limit of MiB per second; 0 for none.
        type: int
      read_only:
        description: Whether the guest can only read it.
        type: bool
      serial:
        description: The serial number that the guest sees.
        type: str
      on_error:
        description: Whether a storage error pauses the VM, or is reported to the guest.
        type: str
        choices: ["stop", "report"]
      discard:
        description: Whether the guest's discard requests free space on the storage.
        type: str
        choices: ["unmap", "ignore"]
      cache:
        description: Whether it uses direct I/O, or the host's page cache.
        type: str
        choices: ["none", "host"]
      burst_ms:
        description: For how long the unused allowance of its limits accumulates; 0 for 1000.
        type: int
      slot:
        description: Its disk slot, 0 to 15.
        type: int
      sector_bytes:
        description: The sector size, 512 or 4096. It cannot change while the disk is attached.
        type: int
  nics:
    description: Its NICs. Each is recognised by its address, then by its network, then by its position.
    type: list
    elements: dict
    suboptions:
      network:
        description: The name of its network.
        type: str
      mac:
        description: By default the cluster chooses the address.
        type: str
      model:
        description: How the guest sees it.
        type: str
        choices: ["virtio", "e1000"]
      mbit_s:
        description: The limit of Mbit per second; 0 for none.
        type: int
      trunk:
        description: The VLANs whose tagged frames it carries, such as C(10,20-29) or C(all); empty for none.
        type: str
      isolated:
        description: Whether traffic to other isolated NICs on the same node is blocked.
        type: bool
      spoofing:
        description: Whether the guest may send from other MAC addresses.
        type: str
        choices: ["deny", "allow"]
      slot:
        description: Its NIC slot, 0 to 7.
        type: int
      link:
        description: The link state of a new NIC. Ignored later.
        type: str
        choices: ["up", "down"]
  os:
    description: Chooses the hardware of a new VM. Ignored later.
    type: str
    choices: ["windows", "linux", "other"]
  cloud_init:
    description: The first boot of a new VM. Ignored later.
    type: dict
    suboptions:
      hostname:
        description: By default the VM's name.
        type: str
      user:
        description: By default the image's user.
        type: str
      ssh_keys:
        description: Public keys.
        type: list
        elements: str
      user_data:
        description: The text of a cloud-config file or a script.
        type: str
      address:
        description: A static address, with its prefix length.
        type: str
      gateway:
        description: The gateway for that address.
        type: str
      dns:
        description: The DNS servers for that address.
        type: list
        elements: str
  force:
    description: To stop the VM, power it off instead of asking its guest.
    type: bool
    default: false
  delete_disks:
    description: With C(state=absent), also delete the VM's managed disks.
    type: bool
    default: false
"""

EXAMPLES = """
- bellwether.cluster.vm:
    name: web
    memory_mib: 2048
    settings: {cpu_limit: 150%}
    disks: [{image: debian, size_mib: 20480}]
    nics: [{network: default}]
    state: running
"""

RETURN = """
id:
  description: The VM's ID.
  type: str
  returned: success
addresses:
  description: Its IP addresses.
  type: list
  returned: success
vm:
  description:
    - Its settings, without C(oem_strings), C(values) and C(monitor), which may hold secrets.
    - C(machine), C(machine_revision), and a device's C(slot), C(serial) and C(sector_bytes) are null unless the task gives them.
  type: dict
  returned: success
changes:
  description: One line for each change.
  type: list
  returned: success
"""

ARGUMENTS = {
    "name": {"type": "str", "required": True},
    "state": {
        "type": "str",
        "choices": ["present", "running", "stopped", "paused", "saved", "absent"],
        "default": "present",
    },
    "description": {"type": "str"},
    "pool": {"type": "str"},
    "vcpus": {"type": "int"},
    "memory_mib": {"type": "int"},
    "max_vcpus": {"type": "int"},
    "max_memory_mib": {"type": "int"},
    "firmware": {"type": "str", "choices": ["bios", "uefi"]},
    "display": {"type": "str", "choices": ["none", "vga"]},
    "tpm": {"type": "bool"},
    "secure_boot": {"type": "bool"},
    "cdrom": {"type": "str"},
    "machine": {"type": "str", "choices": ["virt-1", "pc-1"]},
    "machine_revision": {"type": "int"},
    "boot_order": {
        "type": "list",
        "elements": "str",
        "choices": ["disk", "cdrom", "network"],
    },
    "oem_strings": {"type": "list", "elements": "str", "no_log": True},
    "cdrom2": {"type": "str"},
    "kernel": {"type": "str"},
    "cmdline": {"type": "str"},
    "restart": {"type": "str", "choices": ["restart", "never"]},
    "priority": {"type": "int"},
    "fault_tolerance": {"type": "str", "choices": ["off", "slow-down", "drop"]},
    "settings": {"type": "dict"},
    "encrypt": {"type": "bool"},
    "tags": {"type": "dict"},
    "monitor": {
        "type": "dict",
        "options": {
            "command": {"type": "str", "required": True, "no_log": True},
            "interval_s": {"type": "int"},
            "failures": {"type": "int"},
            "start_period_s": {"type": "int"},
            "restart": {"type": "bool"},
            "delays_dependents": {"type": "bool"},
        },
    },
    "values": {"type": "dict", "no_log": True},
    "preferred_owners": {"type": "list", "elements": "str"},
    "affinity": {"type": "dict"},
    "anti_affinity": {"type": "dict"},
    "possible_owners": {"type": "list", "elements": "str"},
    "start_after": {"type": "list", "elements": "str"},
    "disks": {
        "type": "list",
        "elements": "dict",
        "options": {
            "name": {"type": "str"},
            "image": {"type": "str"},
            "size_mib": {"type": "int"},
            "storage": {"type": "str"},
            "bus": {"type": "str", "choices": ["virtio", "sata"]},
            "iops": {"type": "int"},
            "mib_s": {"type": "int"},
            "read_only": {"type": "bool"},
            "serial": {"type": "str"},
            "on_error": {"type": "str", "choices": ["stop", "report"]},
            "discard": {"type": "str", "choices": ["unmap", "ignore"]},
            "cache": {"type": "str", "choices": ["none", "host"]},
            "burst_ms": {"type": "int"},
            "slot": {"type": "int"},
            "sector_bytes": {"type": "int"},
        },
    },
    "nics": {
        "type": "list",
        "elements": "dict",
        "options": {
            "network": {"type": "str"},
            "mac": {"type": "str"},
            "model": {"type": "str", "choices": ["virtio", "e1000"]},
            "mbit_s": {"type": "int"},
            "trunk": {"type": "str"},
            "isolated": {"type": "bool"},
            "spoofing": {"type": "str", "choices": ["deny", "allow"]},
            "slot": {"type": "int"},
            "link": {"type": "str", "choices": ["up", "down"]},
        },
    },
    "os": {"type": "str", "choices": ["windows", "linux", "other"]},
    "cloud_init": {
        "type": "dict",
        "options": {
            "hostname": {"type": "str"},
            "user": {"type": "str"},
            "ssh_keys": {"type": "list", "elements": "str", "no_log": False},
            "user_data": {"type": "str", "no_log": True},
            "address": {"type": "str"},
            "gateway": {"type": "str"},
            "dns": {"type": "list", "elements": "str"},
        },
    },
    "force": {"type": "bool", "default": False},
    "delete_disks": {"type": "bool", "default": False},
}


def setting_text(value: object) -> str:
    """YAML reads `on` and `off` as booleans."""
    if isinstance(value, bool):
        return "on" if value else "off"
    return str(value)


def pair_text(value: object) -> str:
    """YAML reads a tag such as `version: 2` as a number, and one without a value as null."""
    if value is None:
        return ""
    return value if isinstance(value, str) else json.dumps(value)


def without_nulls(value: object) -> object:
    """Release 0.3 refuses the fields of later releases, even if they are null."""
    if isinstance(value, dict):
        return {key: without_nulls(it) for key, it in value.items() if it is not None}
    if isinstance(value, list):
        return [without_nulls(it) for it in value]
    return value


def work(run: Run) -> None:
    wanted = dict(run.options)
    # Release 0.3 refuses this field, even if it is empty.
    if settings := wanted.pop("settings"):
        wanted["settings"] = {
            key: setting_text(it) for key, it in settings.items() if it is not None
        }
    request = {
        "force": wanted.pop("force"),
        "clear": [key for key, it in wanted.items() if it in ([], {})],
    }
    if wanted["state"] == "present":
        wanted["state"] = None
    for name in ["tags", "values"]:
        if pairs := wanted[name]:
            wanted[name] = {key: pair_text(it) for key, it in pairs.items()}
    if first_boot := wanted["cloud_init"]:
        wanted["cloud_init"] = {
            **first_boot,
            "user_data": (first_boot["user_data"] or "").encode().hex(),
        }
    deletes_disks = wanted.pop("delete_disks") and wanted["state"] == "absent"
    request["definition"] = without_nulls(wanted)
    if deletes_disks:
        request["delete_disks"] = list(
            run.api.send("POST", "/definitions/plan", request)["disk_paths"].values()
        )
    run.define(request)


if __name__ == "__main__":
    main(ARGUMENTS, work)
