"""The commands that manage a gateway, depending on what runs it."""

from dataclasses import dataclass

from smartgw_hosts.shell import shell


@dataclass(frozen=True, slots=True, kw_only=True)
class Runtime:
    """How the gateway was started. By default, it runs in the foreground.

    Attributes:
        pid: The main process, which is the supervisor if there is one.
        directory: The machine's directory, if `smartgw run` supervises the gateway.
        unit: The systemd unit, without `.service`.
        pod: The Kubernetes pod. Its `namespace` is empty if it is unknown.
    """

    pid: int | None = None
    directory: str = ""
    unit: str = ""
    container: bool = False
    pod: str = ""
    namespace: str = ""

    def facts(self) -> dict[str, str]:
        """Return the placeholders for problem texts. A command must end its text.

        `status_command` also suits other machines that are set up like this one. `output` says
        where the main process logs, and `logs` is the directory of the supervised processes' logs.
        """
        upgrade = shell(t"smartgw upgrade --dir {self.directory}")
        if self.unit:
            template, at, _ = self.unit.partition("@")
            status = shell(t"systemctl status {f'{template}@*' if at else template}")
            output = f"`journalctl -u {self.unit}`"
            reload = f"sudo systemctl reload {self.unit}"
            restart = f"sudo {upgrade}" if self.directory else f"sudo systemctl restart {self.unit}"
        elif self.pod:
            kubectl = f"kubectl -n {self.namespace}" if self.namespace else "kubectl"
            status = f"{kubectl} get pods"
            output = f"`{kubectl} logs {self.pod}`"
            action = f"exec {self.pod} -- {upgrade}" if self.directory else f"delete pod {self.pod}"
            restart = f"{kubectl} {action}"
            reload = restart  # the image has no `kill`
        elif self.container:
            status = "docker ps --all"
            output = "`docker logs CONTAINER`"
            reload = "docker kill --signal HUP CONTAINER"
            action = f"exec CONTAINER {upgrade}" if self.directory else "restart CONTAINER"
            restart = f"docker {action}"
        else:
            pid = self.pid or "PID"
            status = "pgrep -af smartgw"
            output = f"the output of process {pid}"
            reload = f"kill -HUP {pid}"
            restart = upgrade if self.directory else f"kill {pid}, and then start it again."
        return {
            "status_command": status,
            "reload_command": reload,
            "restart_command": restart,
            "output": output,
            "logs": f"{self.directory}/logs",
        }
