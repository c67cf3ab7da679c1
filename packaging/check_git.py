#!/usr/bin/env python3
"""Installs the command from a git URL as a new user would, and runs a new project of each language.

The repository is a temporary one with the checkout's files, so it includes uncommitted changes.
The projects are created and built after Cargo's clone of that repository has been deleted.
"""

import argparse
import os
import shutil
import subprocess
import sys
from pathlib import Path
from tempfile import TemporaryDirectory

from build import ROOT
from check import User, timed

BUILD_SECONDS_MAX = 3600
CARGO_HOME = Path(os.environ.get("CARGO_HOME", Path.home() / ".cargo"))


def commit_checkout(repository: Path) -> str:
    """Creates a repository with one commit, and returns that commit."""

    def git(*words: str) -> str:
        command = ["git", f"--git-dir={repository}", *words]
        env = os.environ | {"GIT_CONFIG_GLOBAL": os.devnull}
        return subprocess.check_output(command, cwd=ROOT, env=env, text=True).strip()

    git("init", "--quiet", "--bare", "--initial-branch=main")
    git("--work-tree=.", "add", "--all")
    author = ["-c", "user.name=check", "-c", "user.email=check@localhost"]
    git("--work-tree=.", *author, "commit", "--quiet", "--message=all")
    return git("rev-parse", "HEAD")


def delete_clones(repository: Path) -> None:
    """Deletes this repository, and nothing else, from Cargo's cache."""
    for clone in CARGO_HOME.glob(f"git/*/{repository.name}-*"):
        shutil.rmtree(clone)


def user_with_rust(folder: Path, target: Path) -> User:
    """Creates a user who also has Cargo, but no protoc."""
    user = User(folder, timeout=BUILD_SECONDS_MAX)
    cargo = Path(shutil.which("cargo") or sys.exit("cargo is not on the PATH"))
    user.env["PATH"] += f"{os.pathsep}{cargo.parent}"
    user.env["PROTOC"] = "/bin/false"
    # With the workspace's folder and profile, a project reuses most crates of the command.
    user.env["CARGO_TARGET_DIR"] = str(target)
    user.env |= {"CARGO_PROFILE_DEV_DEBUG": "false", "CARGO_PROFILE_DEV_CODEGEN_UNITS": "16"}
    user.env["CARGO_INCREMENTAL"] = "0"
    return user


def check(repository: Path, user: User, target: Path) -> None:
    """Exits at the first step that fails."""
    commit = commit_checkout(repository)
    with timed("from the git URL to an installed command"):
        url = repository.as_uri()
        user.shell(f"cargo install --debug --locked --root tools --git {url} tidings-cli")

    # A copy of the command cannot know the URL, and must not fall back to Cargo's cache.
    user.shell("mkdir -p copy/bin && cp tools/bin/tidings copy/bin")
    user.shell("copy/bin/tidings new lost --lang rust 2>&1 | grep 'the library is missing'")
    delete_clones(repository)

    with timed("from `tidings demo` to its verdict"):
        print(user.shell("tidings demo --port 0 2>&1 | grep ^PASS"), end="")
    for language in ["python", "django", "typescript", "rust"]:
        user.shell(f"rm -rf billing && tidings new billing --lang {language}")
        user.shell(f"grep -r {commit} billing --exclude README.md")
        user.shell('! grep -r -F -e "$1/" -e "$2/" billing', CARGO_HOME, ROOT)
        if language == "rust":
            (user.folder / "billing/target").symlink_to(target)
        user.follow_readme(language)


def main() -> None:
    """Runs the check in a temporary folder."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--target-dir", type=Path, help="build here, and not in a temporary folder")
    args = parser.parse_args()
    with TemporaryDirectory() as temporary:
        folder = Path(temporary).resolve()
        # Cargo names its clones after the repository, so the name must be unique.
        repository = folder / f"tidings-{folder.name}"
        target = (args.target_dir or folder / "target").resolve()
        try:
            check(repository, user_with_rust(folder / "user", target), target)
        finally:
            delete_clones(repository)


if __name__ == "__main__":
    main()
