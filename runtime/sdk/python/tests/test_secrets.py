"""An empty secret is an error, and no error quotes a secret."""

import traceback

import pytest

import tidings
from tidings.settings import Nodes

SECRET = "tidings:shop:sesame"
VARIABLES = ["TIDINGS_CLIENT__TOKEN", "TIDINGS_CREDENTIAL", "TIDINGS_CREDENTIAL_FILE"]


@pytest.fixture
def file(monkeypatch, tmp_path):
    for name in VARIABLES:
        monkeypatch.delenv(name, raising=False)
    monkeypatch.setenv("TIDINGS_CREDENTIAL_FILE", str(tmp_path / "secret"))
    return tmp_path / "secret"


def assert_rejected(cause, **settings):
    with pytest.raises(ValueError, match=cause) as raised:
        tidings.AsyncClient(**settings)
    assert "sesame" not in "".join(traceback.format_exception(raised.value, limit=0))


@pytest.mark.parametrize("name", VARIABLES)
def test_an_empty_variable_is_not_a_missing_one(name, file, monkeypatch):
    file.write_text(SECRET)
    monkeypatch.setenv(name, "")
    assert_rejected(f"{name} is empty")


def test_a_ca_file_in_another_format_is_named(tmp_path):
    (tmp_path / "ca").write_text("-----BEGIN CERTIFICATE-----", "utf-16")
    assert_rejected("ca has no certificate; save it in the PEM format", ca_file=tmp_path / "ca")


def test_errors_name_the_source_and_not_the_secret(file, monkeypatch):
    assert_rejected("the token is empty", token="")
    assert_rejected("no user, password", server="http://ann:sesame@127.0.0.1:7270")
    file.write_text("\n")
    assert_rejected("secret is empty")
    file.write_text(f"{SECRET}\nmore")
    assert_rejected("secret must contain only the secret")
    file.write_bytes(SECRET.encode("utf-16"))
    assert_rejected("secret is not UTF-8, and may be UTF-16")
    monkeypatch.setenv("TIDINGS_CREDENTIAL_FILE", SECRET)
    assert_rejected("must be a path")


def test_a_file_may_have_a_bom_and_a_broken_rotation_keeps_the_secret(file, caplog):
    file.write_text(f"{SECRET}\r\n", "utf-8-sig")
    nodes = Nodes()
    file.write_text(f"{SECRET}-2\nmore")
    assert nodes.access(0).headers["authorization"] == f"Bearer {SECRET}"
    assert "keeping the previous" in caplog.text and "sesame" not in caplog.text


class Claim(tidings.Event, topic="claims", type="claim.v1", key="key"):
    key: str


def test_a_start_in_an_outbox_names_its_caller(monkeypatch):
    sent = []
    monkeypatch.setattr(tidings.Client, "publish", lambda *_, headers, **__: sent.append(headers))
    for token in [SECRET, "the-token-of-the-cluster"]:
        with tidings.Client(token=token) as client:
            client.start_workflow("claims", Claim(key="7"), within=object())
    assert sent == [{"workflowcaller": "shop"}, None]
