"""Takes plain clusters of the previous release to this one and back, with nothing but the steps in CHANGELOG.md."""

from images import PREVIOUS, REGISTRY
from load import Load
from on_kubernetes import assert_replaced
from sandbox import Sandbox


def _image(name: str) -> str:
    repository, tag = name.split(":")
    return f"--set image.repository={repository},image.tag={tag}"


def _there_and_back(box: Sandbox, release: str, ways: tuple[str, ...], old_values: str, new_values: str) -> None:
    """Kubernetes replaces one pod at a time. No write may fail meanwhile."""

    def helm(command: str, load: Load, event: str) -> None:
        before = box.incarnations(release)
        box.run(f"helm {command} --wait --timeout 10m; kubectl rollout status statefulset/{release}")
        assert_replaced(before, box.incarnations(release))
        load.check(event)

    def is_closed() -> bool:
        address = box.pods(release)[f"{release}-0"]["status"]["podIP"]
        return "with TLS only" in box.run(f"dq-server status --server {address}:9000 2>&1 || true")

    plain_values = "--set insecure=true"
    box.run(f"helm install {release} {box.previous_chart()} {old_values} {plain_values} --wait")
    members = {pod: member.id for pod, member in box.members(name=release).items()}
    upgrade = f"upgrade {release} scripts/package/chart {new_values}"

    plain = Load(box, ways, secret=None)
    helm(f"{upgrade} --set insecure=true", plain, "the upgrade")
    plain.stop()
    # A stricter placement could keep a pod from the machine that has its volume.
    assert "preferredDuringScheduling" in box.run(f"kubectl get statefulset/{release} -o yaml")
    secured = Load(box, ways, secret=f"{release}-secret")
    helm(f"{upgrade} --set insecure=false", secured, "closing the cluster")
    assert is_closed()

    helm(f"{upgrade} --set insecure=true", secured, "opening the cluster")
    secured.stop()
    helm(f"rollback {release} 1", Load(box, ways, secret=None), "going back")
    assert not is_closed()
    assert {pod: member.id for pod, member in box.members(name=release).items()} == members
    # The first writers' notes have made both journeys.
    plain.check_stored("the end")


def _example(box: Sandbox, name: str) -> None:
    values = "-f examples/notes/values.yaml"
    old, new = (f"{values} {_image(f'{REGISTRY}/{name}:{tag}')}" for tag in ("previous", "current"))
    _there_and_back(box, "notes", ("service",), old, new)


def steps_for_servers(box: Sandbox) -> None:
    _there_and_back(box, "dq", ("client", "proxy"), _image(PREVIOUS), "")


def steps_for_notes(box: Sandbox) -> None:
    _example(box, "notes")


def steps_for_sqlx_notes(box: Sandbox) -> None:
    _example(box, "sqlx-notes")
