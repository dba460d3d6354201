#!/usr/bin/env python3
"""Runs the commands of docs/CONTAINERS.md on podman and on a real Kubernetes. `scripts/test containers` builds what it needs.

    run.py                  starts the machines, runs all scenarios, and stops the machines
    run.py up | down        starts the machines and builds the images, or stops the machines
    run.py SCENARIO...      runs these scenarios on machines that are up
    run.py shell COMMAND    runs a command, such as kubectl, on those machines
    run.py check            says what this computer lacks

DQ_PREVIOUS_RELEASE is the directory that scripts/build-previous prints. DQ_BINARY replaces target/debug/dq-server.
The logs are kept in target/containers/logs.
"""

import os
import shutil
import signal
import subprocess
import sys
import time
import traceback
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import images
import kubernetes
import machines
import on_kubernetes
import on_podman
import page
import upgrade_steps
from sandbox import Sandbox

Scenario = Callable[[Sandbox], None]

# These mostly wait, so three run at a time. The longest come first.
SIDE_BY_SIDE: list[Scenario] = [
    on_kubernetes.drill,
    upgrade_steps.steps_for_servers,
    upgrade_steps.steps_for_notes,
    upgrade_steps.steps_for_sqlx_notes,
    on_kubernetes.rotation,
    on_kubernetes.upgrade,
    on_kubernetes.embedded,
    on_kubernetes.scaling,
    on_kubernetes.backup,
    on_kubernetes.http,
    on_kubernetes.certificates,
    on_kubernetes.dependency,
    on_podman.compose,
    on_podman.single_node,
]
# This one takes machines away.
ALONE: list[Scenario] = [on_kubernetes.failover]
SCENARIOS = {scenario.__name__: scenario for scenario in SIDE_BY_SIDE + ALONE}

TOOLS = "catatonit containerd coredns docker-compose docker-registry etcd helm kube-apiserver kubectl kubelet podman runc strip"


def obstacle() -> str:
    if os.geteuid() != 0 or subprocess.run(["unshare", "--net", "--mount", "true"]).returncode != 0:
        return "the container tests need root, and the right to create namespaces"
    if "memory" not in machines.own_groups():
        return "the container tests need cgroup v1"
    missing = [tool for tool in TOOLS.split() if not shutil.which(tool, path=machines.PATH)]
    return f"the container tests need {', '.join(missing)}" if missing else ""


def up() -> None:
    began = time.monotonic()
    machines.prepare()
    images.collect_programs()
    machines.power_on()
    images.build(page.checkout("images"))
    kubernetes.start()
    print(f"Kubernetes is up after {time.monotonic() - began:.0f} s.", flush=True)


def passes(scenario: Scenario) -> bool:
    began, box = time.monotonic(), Sandbox(scenario.__name__.replace("_", "-"))
    try:
        scenario(box)
        problem = ""
    except Exception:
        problem = traceback.format_exc()
    box.save_logs()
    box.close()
    result = "FAILED" if problem else "ok"
    box.say(f"took {time.monotonic() - began:.0f} s")
    print(f"{problem}test {scenario.__name__} ... {result}", flush=True)
    return not problem


def run(scenarios: list[Scenario]) -> list[bool]:
    pool = ThreadPoolExecutor(3)
    try:
        results = list(pool.map(passes, [scenario for scenario in scenarios if scenario in SIDE_BY_SIDE]))
    finally:
        # After Ctrl-C, the machines have to stop without waiting for the scenarios.
        pool.shutdown(wait=False, cancel_futures=True)
    return results + [passes(scenario) for scenario in scenarios if scenario in ALONE]


def run_all() -> list[bool]:
    try:
        up()
        results = run(list(SCENARIOS.values()))
    finally:
        machines.power_off()
    if all(results):
        left = page.not_pasted()
        print(*left, f"test every_command_of_the_page_has_run ... {'FAILED' if left else 'ok'}", sep="\n")
        results.append(not left)
    return results


def report(results: list[bool]) -> int:
    """Ends as `cargo test` does, which scripts/test-summary reads."""
    print(f"test result: {'ok' if all(results) else 'FAILED'}. {sum(results)} passed; {results.count(False)} failed")
    return int(not all(results))


def main() -> int | str:
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    match sys.argv[1:]:
        case []:
            return report(run_all())
        case ["check"]:
            print(problem := obstacle())
            return int(bool(problem))
        case ["up"]:
            up()
        case ["down"]:
            machines.power_off()
        case _ if not machines.test_groups():
            return f"{__doc__}\nThe machines are not up."
        case ["shell", *command]:
            return subprocess.run(machines.CONTROL.command(" ".join(command))).returncode
        case names if set(names) <= set(SCENARIOS):
            return report(run([SCENARIOS[name] for name in names]))
        case _:
            return f"{__doc__}\nThe scenarios are: {' '.join(SCENARIOS)}"
    return 0


if __name__ == "__main__":
    sys.exit(main())
