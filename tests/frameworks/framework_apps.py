"""Installs the pinned frameworks in TEST_TOOLS. Each function returns its application's command."""

import os
import shutil
import subprocess
import sys
from functools import cache
from pathlib import Path

HERE = Path(__file__).resolve().parent
KAFKA = str(HERE.parent / "kafka/kafka.py")
BUILD = Path(os.environ.get("TEST_TOOLS", HERE.parent.parent / "target/tools"), "frameworks")


def run(*command: str | Path) -> str:
    return subprocess.check_output(command, text=True, timeout=1200).strip()


def java(name: str) -> list[str]:
    jars = run(KAFKA, "fetch", HERE / name / f"{name}.xml")
    run("javac", "-encoding", "UTF-8", "-cp", jars, "-d", BUILD / name, HERE / name / "Shop.java")
    return ["java", "-XX:TieredStopAtLevel=1", "-cp", f"{jars}:{BUILD}/{name}", "shop.Shop"]


@cache
def spring() -> list[str]:
    return java("spring")


@cache
def spring_amqp() -> list[str]:
    return java("spring-amqp")


@cache
def nestjs() -> list[str]:
    folder = shutil.copytree(HERE / "nestjs", BUILD / "nestjs", dirs_exist_ok=True)
    run("npm", "install", "--no-audit", "--ignore-scripts", "--prefix", folder)
    return ["node", f"{folder}/shop.mjs"]


@cache
def watermill() -> list[str]:
    run("go", "build", "-C", HERE / "watermill", "-buildvcs=false", "-o", BUILD / "watermill")
    return [f"{BUILD}/watermill"]


@cache
def faststream() -> list[str]:
    python = f"{BUILD}/faststream/bin/python"
    run(sys.executable, "-m", "venv", "--without-pip", BUILD / "faststream")
    pip = [sys.executable, "-m", "pip", "--python", python]
    run(*pip, "install", "--no-compile", "--requirement", HERE / "faststream/requirements.txt")
    return [python, f"{HERE}/faststream/shop.py"]


def celery() -> list[str]:
    """`.ci/install-tools --full` has installed it."""
    return [sys.executable, f"{HERE}/celery/shop.py"]
