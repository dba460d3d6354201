"""The scenarios on podman."""

from machines import CONTROL, Failure, wait_for
from sandbox import Sandbox


def wait_until_healthy(box: Sandbox, container: str) -> None:
    # Without systemd, podman runs no health check by itself.
    wait_for(f"{container} is healthy", lambda: box.run(f"podman healthcheck run {container}; echo passed"))


def single_node(box: Sandbox) -> None:
    """A published port, an application on a volume, and the image under other users and with other arguments."""
    try:
        box.paste("Run a single node", 0)
        assert box.paste("Run a single node", 1) == "42\n"
        wait_until_healthy(box, "dq")

        box.paste("Run an application on a volume")
        wait_for("the application runs", lambda: "starts: 1" in box.run("podman logs wiki"))
        box.run("podman stop wiki dq")
        assert box.run("podman inspect --format '{{.State.ExitCode}}' dq") == "0\n"

        node = "dq run --address 127.0.0.1:9000"
        box.run(f"podman run --detach --name group-0 --user 12345:0 {node}")
        wait_until_healthy(box, "group-0")
        try:
            box.run(f"mkdir closed; podman run --rm -v ./closed:/data {node}")
        except Failure as failure:
            assert "user 65532" in str(failure) and "user 0" in str(failure), failure
        else:
            raise AssertionError("the node has started in a directory of root")
    finally:
        box.run("podman rm --force --ignore --time 0 --volumes wiki dq group-0; podman volume rm --force dq")


def compose(box: Sandbox) -> None:
    """Three nodes behind the published proxy, which lose any one of them."""
    heading, sql = "Run three nodes with Compose", "dq-server sql --server 127.0.0.1:9010 --database app --bail"
    CONTROL.start("podman", "system service --time 0")
    wait_for("podman's API responds", lambda: box.run("docker-compose ls"))
    try:
        box.paste(heading, 0)
        assert box.paste(heading, 1) == "42\n"
        for service in ("dq1", "proxy"):
            wait_until_healthy(box, f"package-{service}-1")
        box.run(sql, "CREATE TABLE note (text TEXT)")
        for node, other in (("dq1", "dq2"), ("dq2", "dq3"), ("dq3", "dq1")):
            box.run(f"podman stop package-{node}-1")
            box.run(sql, f"INSERT INTO note VALUES ('{node}')")
            box.run(f"podman start package-{node}-1")
            status = f"podman exec package-{other}-1 dq-server status --server {other}:9000 --wait 60"
            wait_for(f"{node} is back", lambda: box.run(status))
        assert box.run(sql, "SELECT text FROM note").split() == ["dq1", "dq2", "dq3"]
    finally:
        box.paste(heading, 2)
