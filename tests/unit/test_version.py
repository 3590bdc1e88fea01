"""The version in repositories, shallow clones, archives and bare copies."""

import os
import re
import runpy
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
from packaging.version import Version

from hvd_gossip.utils.version import COMMIT_FILE, RELEASE, ROOT

MODULE = "hvd_gossip/utils/version.py"
pytestmark = pytest.mark.skipif(shutil.which("git") is None, reason="git is not installed")


def git(folder: Path, *words: object, date: str = "2026-12-24T19:30:00+01:00") -> str:
    command = ["git", "-c", "user.name=A", "-c", "user.email=a@example.org", *map(str, words)]
    environment = {"PATH": os.environ["PATH"], "GIT_COMMITTER_DATE": date}
    return subprocess.check_output(command, cwd=folder, env=environment, text=True)


def version(folder: Path) -> str:
    return runpy.run_path(str(folder / MODULE))["version"]()


@pytest.fixture
def checkout(tmp_path):
    folder = tmp_path / "checkout"
    for name in (MODULE, ".gitattributes", "mpi_scripts/env.sh"):
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, folder / name)
    (folder / COMMIT_FILE).write_text("$Format:%ct:%H$\n")
    git(folder, "init", "-q")
    git(folder, "add", ".")
    git(folder, "commit", "-m", "First")
    return folder


def test_later_code_sorts_higher(checkout):
    first = version(checkout)
    assert first == f"{RELEASE}.post20261224183000+g{git(checkout, 'rev-parse', 'HEAD')[:7]}"
    (checkout / COMMIT_FILE).write_text("changed")
    changed = version(checkout)
    git(checkout, "commit", "-am", "Second", date="2026-12-24T10:30:01-08:00")
    assert Version("0.1.0") < Version(RELEASE) < Version(first) < Version(changed) < Version(version(checkout))


def test_the_changelog_begins_with_this_release_and_the_citation_names_it():
    sections = re.findall(r"^(.+)\n-{3,}$", (ROOT / "CHANGES.rst").read_text(), re.MULTILINE)
    assert sections[0].split()[0] == RELEASE
    assert f"version = {{{RELEASE}}}" in (ROOT / "docs/citing.rst").read_text()


def test_shallow_clones_and_archives_have_the_version_of_their_commit(checkout, tmp_path):
    git(checkout, "commit", "--allow-empty", "-m", "Second")
    git(tmp_path, "clone", "--depth=1", checkout.as_uri(), "shallow")
    git(checkout, "archive", "--output", tmp_path / "archive.zip", "HEAD")
    shutil.unpack_archive(tmp_path / "archive.zip", tmp_path / "archive")
    assert version(tmp_path / "shallow") == version(tmp_path / "archive") == version(checkout)


def test_the_commit_is_unknown_without_git_and_inside_another_repository(checkout, monkeypatch):
    shutil.copytree(checkout / "hvd_gossip", checkout / "vendor/hvd_gossip")
    assert version(checkout / "vendor") == f"{RELEASE}.post0+unknown"
    monkeypatch.setenv("PATH", str(checkout))
    assert version(checkout) == f"{RELEASE}.post0+unknown"


def test_parsing_a_command_does_not_look_for_the_version():
    code = "import hvd_gossip.utils.version as v; del v.version; import hvd_gossip.cli.main as m; m.parse(['train'])"
    subprocess.run([sys.executable, "-c", code], check=True)
