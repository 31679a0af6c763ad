"""The attributes of `pstorage set-attr` that a volume type stands for."""

from collections.abc import Mapping

PREFIX = "pstorage:"
PLACEMENT = ("replicas", "tier", "failure-domain", "per-domain", "encoding", "parity-tier", "compression")
LIMITS = ("iops-limit", "iops-burst", "bandwidth-limit", "bandwidth-burst")
QOS_SPECS = {"total_iops_sec": "iops-limit", "total_bytes_sec": "bandwidth-limit"}


class UnknownSpecError(Exception):
    """An extra spec has our prefix, but names no attribute."""


def of_type(extra_specs: Mapping[str, str], qos_specs: Mapping[str, str]) -> dict[str, str]:
    """An extra spec overrides a QoS spec. The cluster checks the values."""
    # To OpenStack, 0 is no limit.
    found = {name: qos_specs[spec] for spec, name in QOS_SPECS.items() if qos_specs.get(spec, "0") != "0"}
    for spec, value in extra_specs.items():
        if spec.startswith(PREFIX):
            name = spec.removeprefix(PREFIX)
            if name not in PLACEMENT + LIMITS:
                raise UnknownSpecError(f"unknown extra spec {spec}; after {PREFIX} comes one of {', '.join(PLACEMENT + LIMITS)}")
            found[name] = value
    return found


def changes(wanted: Mapping[str, str], of_volume: Mapping[str, str], of_directory: Mapping[str, str]) -> dict[str, str]:
    """What to set so that a volume has the wanted attributes, and otherwise those of its directory."""
    resets = {name: "none" for name in LIMITS if name in of_volume}
    for name in PLACEMENT:
        default = of_directory.get(name, "none")
        if of_volume.get(name, "none") != default:
            resets[name] = default
    return {**resets, **wanted}
