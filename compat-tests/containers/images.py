"""A registry, and the images in it.

The machines cannot reach the internet, so the Containerfiles' base images are stand-ins under the same names, made from this
computer's own libraries. The `cargo` of the first compiles nothing, but copies programs that were built before. All other
steps run as written.
"""

import json
import os
import re
import shutil
import subprocess
from itertools import product
from pathlib import Path

from machines import CONTROL, PROGRAMS, REPOSITORY, TARGET, WORK, wait_for
from page import listing, paste

REGISTRY = "registry.example"
PAUSE = f"{REGISTRY}/pause:1"
PREVIOUS = f"{REGISTRY}/dq:previous"

# The examples, and the suffix of the programs that go into each tag of their images.
EXAMPLES = ("notes", "sqlx-notes")
RELEASES = {"previous": "-previous", "current": ""}

CARGO = """#!/bin/sh
mkdir -p target/release
for word; do
    case $word in
        dq-program) cp /built/dq-server target/release ;;
        dq-sqlite-extension) cp /built/libdq_sqlite.so target/release ;;
        notes) cp /built/notes target/release ;;
    esac
done
"""

# An application for a volume. It records each of its starts in its data, and prints them all.
WIKI = """#!/bin/sh
echo started >>/var/lib/wiki/starts
echo "starts: $(wc -l </var/lib/wiki/starts)"
exec sleep 900
"""


def collect_programs() -> None:
    built = TARGET / "debug"
    programs = {name: built / name for name in ("libdq_sqlite.so", "notes")}
    programs["writer"] = built / "examples/writer"
    programs["dq-server"] = Path(os.environ.get("DQ_BINARY", built / "dq-server"))
    programs["sqlx-notes"] = TARGET / "drivers/debug/sqlx-notes"
    programs |= {f"{name}-previous": Path(os.environ["DQ_PREVIOUS_RELEASE"], name) for name in ("dq-server", *EXAMPLES)}
    PROGRAMS.mkdir()
    for name, path in programs.items():
        subprocess.run(["strip", "-o", PROGRAMS / name, path], check=True)


def root_with(name: str, programs: list[str], libraries_of: list[Path]) -> Path:
    """Returns a new directory with some of this computer's programs, and the libraries for those and others."""
    root = WORK / "roots" / name
    for directory in ("bin", "etc", "tmp"):
        (root / directory).mkdir(parents=True)
    (root / "tmp").chmod(0o1777)
    (root / "etc/passwd").write_text("root:x:0:0::/:\nnonroot:x:65532:65532::/:\n")
    (root / "etc/group").write_text("root:x:0:\nnonroot:x:65532:\n")
    copies = [shutil.copy(shutil.which(program) or program, root / "bin") for program in programs]
    needed = subprocess.run(["ldd", *copies, *libraries_of], capture_output=True, text=True).stdout
    for library in set(re.findall(r"(/\S+) \(0x", needed)):
        # This computer may find a library through its ld.so.cache, which the image lacks.
        copy = root / (library.lstrip("/") if "/ld-" in library else f"lib/{Path(library).name}")
        copy.parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(library, copy)
    return root


def add_script(path: Path, text: str) -> None:
    path.write_text(text)
    path.chmod(0o755)


def import_image(root: Path, name: str, *settings: str) -> None:
    changes = " ".join(f"--change '{setting}'" for setting in ("ENV PATH=/usr/bin:/bin", *settings))
    CONTROL.run(f"tar -C {root} -c . | podman import --quiet {changes} - {name}")


def import_release(image: str, program: str, suffix: str) -> None:
    """Makes an image that runs one release's program, and has its dq-server."""
    files = {name: PROGRAMS / f"{name}{suffix}" for name in (program, "dq-server")}
    root = root_with(f"{program}{suffix}", [], list(files.values()))
    (root / "usr/bin").mkdir(parents=True)
    for name, file in files.items():
        shutil.copy(file, root / "usr/bin" / name)
    import_image(root, image, "USER 65532", f'ENTRYPOINT ["/usr/bin/{program}"]')


def create_stand_ins() -> None:
    ours = list(PROGRAMS.iterdir())
    builder, runtime = re.findall(r"^FROM (\S+)", (REPOSITORY / "scripts/package/Containerfile").read_text(), re.MULTILINE)
    root = root_with("builder", ["sh", "cp", "install", "mkdir", "strip"], [])
    shutil.copytree(PROGRAMS, root / "built", ignore=shutil.ignore_patterns("writer", "sqlx-notes", "*-previous"))
    add_script(root / "bin/cargo", CARGO)
    import_image(root, builder)
    import_image(root_with("runtime", [], ours), runtime, "USER 65532")

    # Besides holding a pod's namespaces, this image runs the programs that the test mounts from outside.
    coredns = TARGET / "kubernetes/bin/coredns"
    import_image(root_with("pause", ["catatonit"], [*ours, coredns]), PAUSE, 'ENTRYPOINT ["/bin/catatonit", "-P"]')

    import_release(PREVIOUS, "dq-server", RELEASES["previous"])
    for example, (tag, suffix) in product(EXAMPLES, RELEASES.items()):
        import_release(f"{REGISTRY}/{example}:{tag}", example, suffix)

    root = root_with("wiki", ["sh", "sleep", "wc"], ours)
    (root / "var/lib/wiki").mkdir(parents=True)
    add_script(root / "bin/wiki", WIKI)
    import_image(root, "localhost/plain-wiki")


def start_registry() -> None:
    storage = {"filesystem": {"rootdirectory": "/var/lib/registry"}}
    CONTROL.write("/etc/registry.yml", json.dumps({"version": "0.1", "storage": storage, "http": {"addr": f"{CONTROL.ip}:80"}}))
    CONTROL.write("/etc/containers/registries.conf", f'[[registry]]\nlocation = "{REGISTRY}"\ninsecure = true\n')
    CONTROL.run(f"echo {CONTROL.ip} {REGISTRY} >>/etc/hosts")
    CONTROL.start("docker-registry", "serve /etc/registry.yml")
    wait_for("the registry responds", lambda: CONTROL.run(f"curl -fsS http://{REGISTRY}/v2/"))


def build(directory: Path) -> None:
    """Fills the registry. The directory has the files of the repository."""
    print("The base images are stand-ins, and their cargo copies the programs that were built before.", flush=True)
    start_registry()
    create_stand_ins()
    paste("Build the image", 0, directory)
    paste("Build the image", 1, directory)
    step = listing("Run an application on a volume", "dockerfile")
    CONTROL.write("/run/wiki/Containerfile", f"FROM localhost/plain-wiki\n{step}")
    CONTROL.run(f"podman build -t {REGISTRY}/wiki /run/wiki")
    examples = [f"{REGISTRY}/{example}:{tag}" for example, tag in product(EXAMPLES, RELEASES)]
    for image in (PAUSE, PREVIOUS, f"{REGISTRY}/wiki", *examples):
        CONTROL.run(f"podman push {image}")
