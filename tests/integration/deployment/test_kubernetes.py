"""The Kubernetes manifests, run as plain processes and checked by a real API server.

Commands, environments, mounts and probes come from the manifests. Only ports and the secrets are replaced.
"""

import ast
import contextlib
import json
import os
import re
import shutil
import smtplib
import subprocess
import sys

import httpx2
import pytest
import yaml
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import rsa

from mtaq.config import load
from mtaq.receive.auth.crypt import hash_password
from tests.support import s3_server
from tests.support.instance import ROOT, Sink, free_port, wait_until
from tests.support.waiting import MAX_WAIT_S

MANIFESTS = ROOT / "docker" / "kubernetes"
KUSTOMIZATION = yaml.safe_load((MANIFESTS / "kustomization.yaml").read_text())
RESOURCES = [row for name in KUSTOMIZATION["resources"] for row in yaml.safe_load_all((MANIFESTS / name).read_text())]
COMMON_POD = yaml.safe_load((MANIFESTS / "pod.yaml").read_text())["spec"]["template"]["spec"]
CONTAINERS = {
    row["metadata"]["name"]: COMMON_POD["containers"][0] | row["spec"]["template"]["spec"]["containers"][0]
    for row in RESOURCES
    if row["kind"] == "Deployment"
}
PORT_VARIABLES = {"smtp": "MTAQ_SMTP_PORT", "metrics": "MTAQ_METRICS_PORT", "http": "MTAQ_WWW_PORT"}


class Pod:
    """A deployment's container as a process, with a private directory for each volume."""

    def __init__(self, name, directory, secrets, variables):
        self.container = CONTAINERS[name]
        self.ports = {port_name: free_port() for port_name in PORT_VARIABLES}
        self._mounts = {row["mountPath"]: directory / name / row["name"] for row in self.container["volumeMounts"]}
        for path in self._mounts.values():
            path.mkdir(parents=True)
        for file in KUSTOMIZATION["configMapGenerator"][0]["files"]:
            (directory / name / "config" / file).write_text(self._translate((MANIFESTS / file).read_text()))
        for key, value in secrets.items():
            (directory / name / "secrets" / key).write_text(value)
        variables = variables | {row["name"]: row["value"] for row in self.container["env"]}
        variables |= {PORT_VARIABLES[port_name]: str(port) for port_name, port in self.ports.items()}
        variables |= {"MTAQ_DATA_DIRECTORY": "/var/lib/mtaq", "MTAQ_RUN_DIRECTORY": "/run/mtaq", "MTAQ_SERVER_ID": name}
        _python, *arguments = self.container.get("command", ["python", "-m", "mtaq"]) + self.container.get("args", [])
        self.process = subprocess.Popen(
            [sys.executable, *map(self._translate, arguments)], cwd=ROOT,
            env=os.environ | {key: self._translate(value) for key, value in variables.items()},
        )  # fmt: skip

    def _translate(self, text):
        return re.sub("|".join(self._mounts), lambda match: str(self._mounts[match[0]]), text)

    def passes_probes(self):
        assert self.process.poll() is None
        return all(self._run_probe(probe) for key, probe in self.container.items() if key.endswith("Probe"))

    def _run_probe(self, probe):
        if "exec" in probe:
            return subprocess.run(probe["exec"]["command"]).returncode == 0
        url = f"http://127.0.0.1:{self.ports[probe['httpGet']['port']]}{probe['httpGet']['path']}"
        with contextlib.suppress(httpx2.TransportError):  # the kubelet sends the pod's IP as the host
            return httpx2.get(url, headers={"Host": "10.1.2.3"}, trust_env=False).status_code == 200
        return False

    def stop(self):
        self.process.terminate()
        return self.process.wait(MAX_WAIT_S)


@pytest.fixture
def bucket(tmp_path):
    try:
        server = s3_server.S3Server(tmp_path)
    except s3_server.CannotInstall as error:
        pytest.skip(str(error))
    server.start()
    yield server
    server.kill()


def test_kubernetes_container_ports_match_mtaq_configuration():
    settings = load(path=str(MANIFESTS / "mtaq.conf"), environ={"MTAQ_WWW_AUTH": "hardcoded://admin:x"}, overrides=())
    assert {row["name"]: row["containerPort"] for pod in CONTAINERS.values() for row in pod.get("ports", [])} == {
        "smtp": settings.listen.smtp_port[0], "metrics": settings.process.metrics_port.port,
        "http": settings.console.www_port,
    }  # fmt: skip
    assert (settings.process.metrics_port.host, settings.console.listen_ip) == ("*", "*")


def test_kubernetes_containers_have_a_writable_temporary_directory():
    volumes = {row["name"]: row for row in COMMON_POD["volumes"]}
    for container in CONTAINERS.values():
        [mount] = [row for row in container["volumeMounts"] if row["mountPath"] == "/tmp"]
        assert "emptyDir" in volumes[mount["name"]]
        assert not mount.get("readOnly")


@pytest.mark.long
def test_kubernetes_script_component_replaces_only_the_command_and_the_script(tmp_path):
    if not shutil.which("kubectl"):
        pytest.skip("needs kubernetes-client, which conda-forge has")
    shutil.copytree(MANIFESTS, tmp_path, dirs_exist_ok=True)
    with (tmp_path / "kustomization.yaml").open("a") as file:
        file.write("components: [script]\n")
    rows = list(yaml.safe_load_all(subprocess.check_output(["kubectl", "kustomize", tmp_path])))
    [files] = [row["data"] for row in rows if row["kind"] == "ConfigMap"]
    assert files == {
        path.name: path.read_text() for path in (MANIFESTS / "mtaq.conf", MANIFESTS / "script/consumer.py")
    }
    [consumer] = [row for row in rows if (row["kind"], row["metadata"]["name"]) == ("Deployment", "mtaq-consumer")]
    [container] = consumer["spec"]["template"]["spec"]["containers"]
    command = ["mtaq", "script", "/etc/mtaq/consumer.py", "--timeout", "120"]
    assert container == CONTAINERS["mtaq-consumer"] | {"command": command, "image": "registry.example.com/mtaq:build-1"}


@pytest.mark.parametrize(("directory", "compose_directory"), [(".", "docker"), ("script", "docker/init")])
def test_kubernetes_consumer_script_matches_docker_compose_version(directory, compose_directory):
    paths = MANIFESTS / directory / "consumer.py", ROOT / compose_directory / "consumer.py"
    assert len({"\n".join(map(ast.unparse, ast.parse(path.read_text()).body[1:])) for path in paths}) == 1


def test_kubernetes_pods_relay_large_message_through_shared_store(tmp_path, rabbitmq, postgresql, bucket):
    sink = Sink(tmp_path)
    secrets = {
        "rabbitmq-address": rabbitmq.address, "database-address": postgresql.create_database(),
        "storage-address": bucket.address, "console-users": f"admin:{hash_password('secret')}",
    }  # fmt: skip
    variables = {
        "MTAQ_SMTP_IP": "127.0.0.1", "MTAQ_WWW_IP": "127.0.0.1", "MTAQ_SMTP_THREADS": "1",
        "MTAQ_SMTP_SINK_ADDRESS": "127.0.0.1", "MTAQ_SMTP_SINK_PORT": str(sink.port),
    }  # fmt: skip
    body = (b"x" * 76 + b"\r\n") * 20_000
    with contextlib.ExitStack() as stack:
        stack.callback(sink.cleanup)
        sink.start()
        pods = {}
        for name in CONTAINERS:  # one at a time, since nothing here restarts a consumer that finds no inbox
            pods[name] = Pod(name, tmp_path, secrets, variables)
            stack.callback(pods[name].stop)
            wait_until(pods[name].passes_probes, f"the probes of {name}")
        with smtplib.SMTP("127.0.0.1", pods["mtaq-receive"].ports["smtp"], "client.test", MAX_WAIT_S) as client:
            client.sendmail("ada@example.org", "grace@example.com", b"Subject: large\r\n\r\n" + body)
        assert wait_until(sink.contents, "the delivery")[0].endswith(body)

        url = f"http://127.0.0.1:{pods['mtaq-console'].ports['http']}"
        console = stack.enter_context(httpx2.Client(base_url=url, timeout=MAX_WAIT_S, trust_env=False))
        console.post("/login", data={"user": "admin", "password": "secret"})
        wait_until(lambda: console.get("/api/v1/messages?outcome=delivered").json()["rows"], "the shared history")
        assert [pod.stop() for pod in pods.values()] == [0] * 4


@pytest.fixture
def kubectl(tmp_path):
    """Run etcd and kube-apiserver, and return a function that runs kubectl against them."""
    if not all(map(shutil.which, ("etcd", "kube-apiserver", "kubectl"))):
        pytest.skip("needs etcd, kubernetes-server and kubernetes-client, which conda-forge has")
    etcd_url, port = f"http://127.0.0.1:{free_port()}", free_port()
    key = rsa.generate_private_key(65537, 2048).private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.PKCS8, serialization.NoEncryption()
    )
    (tmp_path / "key").write_bytes(key)
    (tmp_path / "tokens").write_text("test,admin,1,system:masters\n")
    commands = (
        f"etcd --listen-client-urls={etcd_url} --advertise-client-urls={etcd_url} --log-level=error "
        f"--listen-peer-urls=http://127.0.0.1:{free_port()}",
        f"kube-apiserver --etcd-servers={etcd_url} --bind-address=127.0.0.1 --secure-port={port} --cert-dir=. "
        "--advertise-address=127.0.0.1 --endpoint-reconciler-type=none --service-cluster-ip-range=10.96.0.0/24 "
        "--service-account-issuer=test --service-account-key-file=key --service-account-signing-key-file=key "
        "--token-auth-file=tokens --disable-admission-plugins=ServiceAccount",
    )

    def run(*arguments, stdin=None):
        options = [f"--server=https://127.0.0.1:{port}", "--token=test", "--insecure-skip-tls-verify"]
        return subprocess.run(
            ["kubectl", *options, "--warnings-as-errors", *arguments], input=stdin, capture_output=True, text=True,
            env={"PATH": os.environ["PATH"], "HOME": str(tmp_path)}, timeout=MAX_WAIT_S,
        )  # fmt: skip

    with contextlib.ExitStack() as stack:
        for command in commands:
            stack.callback(stack.enter_context(subprocess.Popen(command.split(), cwd=tmp_path)).kill)
        wait_until(lambda: run("get", "--raw=/readyz").returncode == 0, "the API server")
        yield run


@pytest.mark.long
def test_kubernetes_api_server_accepts_manifests_under_restricted_pod_security(kubectl):
    result = kubectl("apply", "--kustomize", MANIFESTS)
    assert result.returncode == 0, result.stderr
    deployments = json.loads(kubectl("get", "deployments", "--namespace=mtaq", "--output=json").stdout)["items"]
    assert {row["metadata"]["name"] for row in deployments} == CONTAINERS.keys()
    for deployment in deployments:  # the level is enforced only on pods, and no controller creates them here
        name, spec = deployment["metadata"]["name"], deployment["spec"]["template"]["spec"]
        assert spec["containers"][0]["env"] == CONTAINERS[name]["env"]
        pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": name, "namespace": "mtaq"}, "spec": spec}
        result = kubectl("create", "--filename=-", "--dry-run=server", stdin=json.dumps(pod))
        assert result.returncode == 0, result.stderr
        del spec["securityContext"]
        assert "violates PodSecurity" in kubectl("create", "--filename=-", stdin=json.dumps(pod)).stderr
