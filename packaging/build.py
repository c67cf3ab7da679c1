#!/usr/bin/env python3
"""Builds an archive, a wheel and an npm package with the `tidings` command for this platform.

It also builds the libraries for Python and TypeScript, which suit every platform. It uploads
nothing. It needs cargo, cargo-cyclonedx, npm, Python 3.11 with pip, and on Linux binutils and the
rustup component llvm-tools.
"""

import argparse
import base64
import hashlib
import json
import os
import platform
import re
import shutil
import subprocess
import sys
import tarfile
import tomllib
import zipfile
from pathlib import Path
from tempfile import TemporaryDirectory

ROOT = Path(__file__).resolve().parent.parent
MANIFEST = tomllib.loads((ROOT / "Cargo.toml").read_text())
VERSION = MANIFEST["workspace"]["package"]["version"]
FEATURES = "--features=brokers,kafka-tls,s3"
CRATE = ["--locked", "--package=tidings-cli", FEATURES]
# These crates are large, and no event passes through them on its way to a user's service.
COLD_CRATES = ["admin", "analytics", "api", "backup", "checker", "client", "devtools", "launcher"]
COLD_CRATES += ["marketplace", "migrate", "notifications", "orders", "users"]
PIP = [sys.executable, "-m", "pip", "--disable-pip-version-check"]
MACHINE = platform.machine()
# A wheel with a manylinux tag may expect these libraries on every system.
SYSTEM_LIBRARY = re.compile(r"(ld-linux.*|lib(c|m|dl|rt|pthread|gcc_s|z))\.so\.\d")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--binary", type=Path, help="pack this binary instead of building one")
    parser.add_argument(
        "--out", type=Path, default=ROOT / "target/packages", help="default: target/packages"
    )
    parser.add_argument(
        "--no-profile", action="store_true", help="build once, for a slower binary on Linux"
    )
    args = parser.parse_args()
    if not shutil.which("cargo-cyclonedx"):
        sys.exit("cargo-cyclonedx is missing; run `cargo install --locked cargo-cyclonedx`")
    compile_binary = build if args.no_profile or sys.platform != "linux" else build_with_profile
    binary, out = (args.binary or compile_binary()).resolve(), args.out.resolve()
    if (found := run(binary, "--version").strip()) != f"tidings {VERSION}":
        sys.exit(f"the binary is {found}, but the libraries have version {VERSION}")
    out.mkdir(parents=True, exist_ok=True)

    # All three packages have this tree, in which `tidings new` finds the libraries.
    with TemporaryDirectory() as temporary:
        tree = Path(temporary, "tree")
        share = tree / "share/tidings"
        for folder in [tree / "bin", share / "python", share / "typescript"]:
            folder.mkdir(parents=True)
        run("strip", "-o", tree / "bin/tidings", binary)
        write_licenses(share)
        write_bill_of_materials(share / "tidings.cdx.json")
        copy_crates(share / "rust")
        # Errors and `tidings status` refer to these pages by their paths.
        shutil.copytree(ROOT / "docs", share / "docs", ignore=shutil.ignore_patterns("tools"))
        python = build_python(share / "python")
        typescript = build_typescript(share / "typescript")
        packages = [Path(shutil.copy(library, out)) for library in [python, typescript]]
        packages += [pack_wheel(tree, python, out), pack_archive(tree, out), pack_npm(tree, out)]

    sums = [f"{hashlib.sha256(it.read_bytes()).hexdigest()}  {it.name}\n" for it in packages]
    (out / "SHA256SUMS").write_text("".join(sums))
    for package in packages:
        print(f"{package.stat().st_size / 1e6:5.1f} MB  {package}")


def run(*command: str | Path, cwd: Path = ROOT) -> str:
    return subprocess.check_output(command, cwd=cwd, text=True)


def build_with_profile() -> Path:
    """Builds an instrumented binary, trains it, and rebuilds with the recorded profile."""
    profdata = find_profdata()
    isolate = [sys.executable, "-c", "import processes; processes.leave_network()"]
    if subprocess.run(isolate, cwd=ROOT / "benches/peers").returncode != 0:
        sys.exit("the training needs a network namespace; allow that, or add --no-profile")
    folder = target_folder() / "training"
    shutil.rmtree(folder, ignore_errors=True)
    run(*PIP, "install", "--target", folder / "python", "runtime/sdk/python")
    # Build scripts write their profiles to this folder, and the loads to another one.
    instrumented = build(f"-Cprofile-generate={folder}/unused").replace(folder / "tidings")
    variables = {"PYTHONPATH": f"{folder}/python", "LLVM_PROFILE_FILE": f"{folder}/raw/%m.profraw"}
    train = [sys.executable, str(ROOT / "benches/peers/train.py"), str(instrumented)]
    subprocess.run(train, env=os.environ | variables, check=True)
    run(profdata, "merge", "--output", folder / "merged.profdata", folder / "raw")
    return build(f"-Cprofile-use={folder}/merged.profdata")


def find_profdata() -> str:
    """The `llvm-profdata` that reads the profiles of this rustc."""
    [llvm] = re.findall(r"LLVM version: (\d+)", run("rustc", "-vV"))
    of_rustup = Path(run("rustc", "--print=target-libdir").strip()).with_name("bin")
    found = shutil.which("llvm-profdata", path=f"{of_rustup}:{os.environ['PATH']}")
    if not found or f"version {llvm}." not in run(found, "merge", "--version"):
        remedy = "run `rustup component add llvm-tools`, or add --no-profile"
        sys.exit(f"llvm-profdata {llvm} is missing; {remedy}")
    return found


def build(*rustflags: str) -> Path:
    # The profile inherits the crates that a release build leaves unoptimized, and therefore large.
    small = [*MANIFEST["profile"]["release"]["package"], *(f"tidings-{it}" for it in COLD_CRATES)]
    # The ciphers of OpenSSL are written in assembly.
    levels = dict.fromkeys([*small, "openssl-sys"], "z")
    # The level of tidings-cli also governs the link-time optimization, where "z" costs speed.
    levels["tidings-cli"] = "s"
    options = [f'--config=profile.dist.package.{it}.opt-level="{levels[it]}"' for it in levels]
    env = dict(os.environ)
    if rustflags:
        env["CARGO_ENCODED_RUSTFLAGS"] = "\x1f".join(
            [*env.get("RUSTFLAGS", "").split(), *rustflags]
        )
    command = ["cargo", "build", *CRATE, "--bin=tidings", "--profile=dist", *options]
    subprocess.run(command, cwd=ROOT, env=env, check=True)
    return target_folder() / "dist/tidings"


def target_folder() -> Path:
    metadata = json.loads(run("cargo", "metadata", "--format-version=1", "--no-deps"))
    return Path(metadata["target_directory"])


def write_licenses(folder: Path) -> None:
    """Collects our licenses, and the notices of all crates and C libraries in the binary."""
    for own in ROOT.glob("LICENSE-*"):
        shutil.copy(own, folder)
    tree = run("cargo", "tree", *CRATE, "--edges=normal,build", "--prefix=none")
    used = {" ".join(line.split()[:2]) for line in tree.splitlines()}
    options = ["--locked", "--quiet", "--format-version=1", "--all-features"]
    users: dict[str, list[str]] = {}
    for crate in json.loads(run("cargo", "metadata", *options))["packages"]:
        if (name := f"{crate['name']} v{crate['version']}") not in used:
            continue
        files = files_in(Path(crate["manifest_path"]).parent)
        files = [it for it in files if re.search("LICEN[CS]E|COPYING|NOTICE|OFL", it.name)]
        texts = [file.read_text(errors="replace") for file in files]
        for text in texts or [f"License: {crate['license']}"]:
            users.setdefault(text, []).append(name)
    sections = [f"==== {', '.join(names)}\n\n{text}\n" for text, names in users.items()]
    (folder / "NOTICES").write_text("\n".join(sections))


def write_bill_of_materials(path: Path) -> None:
    """Lists the binary's crates with their versions, hashes and licenses, in CycloneDX format."""
    # The tool writes a file next to every binary in the workspace, so it runs on a copy.
    with TemporaryDirectory() as temporary:
        copy = Path(temporary, "tidings").resolve()
        shutil.copytree(ROOT, copy, ignore=shutil.ignore_patterns(".*", "target", "node_modules"))
        options = ["--quiet", "--describe=binaries", "--format=json", "--spec-version=1.5"]
        run("cargo", "cyclonedx", FEATURES, *options, cwd=copy / "runtime/tools/cli")
        text = (copy / "runtime/tools/cli/tidings_bin.cdx.json").read_text()
    # The references to our own crates are absolute paths, which differ in every build.
    path.write_text(text.replace(copy.as_uri(), "file:///tidings"))


def files_in(folder: Path) -> list[Path]:
    return sorted(path for path in folder.rglob("*") if path.is_file())


def copy_crates(folder: Path) -> None:
    """Copies the published crates, the patches, and the manifest with their common settings."""
    dependencies = MANIFEST["workspace"]["dependencies"].values()
    crates = [it["path"] for it in dependencies if "path" in it and "version" in it]
    crates += [it["path"] for it in MANIFEST["patch"]["crates-io"].values()]
    for crate in crates:
        unneeded = shutil.ignore_patterns(".*", "target", "tests", "*_test.rs")
        shutil.copytree(ROOT / crate, folder / crate, ignore=unneeded)
    text = (ROOT / "Cargo.toml").read_text()
    tables = re.findall(r"^\[workspace\..*?(?=^\[)", text, re.MULTILINE | re.DOTALL)
    (folder / "Cargo.toml").write_text('[workspace]\nresolver = "3"\n\n' + "".join(tables))


def build_python(folder: Path) -> Path:
    run(*PIP, "wheel", "--no-deps", "--wheel-dir", folder, "runtime/sdk/python")
    return folder / f"tidings-{VERSION}-py3-none-any.whl"


def build_typescript(folder: Path) -> Path:
    # A copy has no output of earlier builds, and leaves the packages of the checkout as they are.
    with TemporaryDirectory() as temporary:
        copy, built = Path(temporary, "library"), shutil.ignore_patterns("dist", "node_modules")
        shutil.copytree(ROOT / "runtime/sdk/typescript", copy, ignore=built)
        run("npm", "install", "--ignore-scripts", "--no-audit", cwd=copy)
        return npm_pack(copy, folder)


def npm_pack(source: Path, out: Path) -> Path:
    printed = run("npm", "pack", "--loglevel=error", "--pack-destination", out, cwd=source)
    return out / printed.splitlines()[-1]


def platform_tag(binary: Path) -> str:
    """Names the oldest system that can run the binary, so that pip refuses older systems."""
    if sys.platform == "darwin":
        majors = re.findall(r"minos (\d+)", run("otool", "-l", binary))
        return f"macosx_{max([11, *map(int, majors)])}_0_{MACHINE}"
    headers = run("objdump", "-p", binary)
    for library in re.findall(r"NEEDED +(\S+)", headers):
        if not SYSTEM_LIBRARY.fullmatch(library):
            sys.exit(f"the binary needs {library}, which other machines may lack")
    minor = max(map(int, re.findall(r"GLIBC_2\.(\d+)", headers)))
    return f"manylinux_2_{minor}_{MACHINE}"


def pack_wheel(tree: Path, library: Path, out: Path) -> Path:
    """Adds the tree to the wheel of the library. The binary is the script, without a wrapper."""
    tag = f"py3-none-{platform_tag(tree / 'bin/tidings')}"
    info, data = f"tidings-{VERSION}.dist-info", f"tidings-{VERSION}.data"
    with zipfile.ZipFile(library) as pure:
        files = {name: pure.read(name) for name in pure.namelist() if name != f"{info}/RECORD"}
    metadata = files[f"{info}/WHEEL"].decode().replace("py3-none-any", tag)
    files[f"{info}/WHEEL"] = metadata.replace("Purelib: true", "Purelib: false").encode()
    script = f"{data}/scripts/tidings"
    files[script] = (tree / "bin/tidings").read_bytes()
    for file in files_in(tree / "share"):
        files[f"{data}/data/{file.relative_to(tree)}"] = file.read_bytes()

    record = ""
    for name, content in files.items():
        digest = base64.urlsafe_b64encode(hashlib.sha256(content).digest()).decode().rstrip("=")
        record += f"{name},sha256={digest},{len(content)}\n"
    files[f"{info}/RECORD"] = f"{record}{info}/RECORD,,\n".encode()

    path = out / f"tidings-{VERSION}-{tag}.whl"
    with zipfile.ZipFile(path, "w") as wheel:
        for name, content in files.items():
            entry = zipfile.ZipInfo(name)
            entry.external_attr = (0o100755 if name == script else 0o100644) << 16
            wheel.writestr(entry, content, zipfile.ZIP_DEFLATED, compresslevel=9)
    return path


def pack_archive(tree: Path, out: Path) -> Path:
    def without_owner(entry: tarfile.TarInfo) -> tarfile.TarInfo:
        entry.uid, entry.gid, entry.uname, entry.gname = 0, 0, "", ""
        return entry

    name = f"tidings-{VERSION}-{sys.platform}-{MACHINE}"
    path = out / f"{name}.tar.gz"
    with tarfile.open(path, "w:gz") as archive:
        archive.add(tree, name, filter=without_owner)
    return path


def pack_npm(tree: Path, out: Path) -> Path:
    """npm has one file for each name and version, so each platform needs a name of its own."""
    cpu = {"x86_64": "x64", "aarch64": "arm64"}.get(MACHINE, MACHINE)
    manifest = {
        "name": f"tidings-{sys.platform}-{cpu}",
        "version": VERSION,
        "description": "The tidings command",
        "license": MANIFEST["workspace"]["package"]["license"],
        "bin": {"tidings": "bin/tidings"},
        "os": [sys.platform],
        "cpu": [cpu],
    }
    if sys.platform == "linux":
        manifest["libc"] = ["glibc"]
    (tree / "package.json").write_text(json.dumps(manifest, indent=2))
    return npm_pack(tree, out)


if __name__ == "__main__":
    main()
