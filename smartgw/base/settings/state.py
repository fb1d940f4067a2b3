"""The settings of trust, identity and the shared state (11.5)."""

from pathlib import Path
from typing import Annotated, Literal

from pydantic import (
    AfterValidator,
    ConfigDict,
    Field,
    StringConstraints,
    ValidationInfo,
    field_validator,
)

from smartgw.base.settings.values import (
    SECRET_FILE,
    SEED_FILE,
    FilePath,
    FileRule,
    NeedsRestart,
    Seconds,
    Section,
    ValidatorUrl,
    refuse,
    unique,
)
from smartgw_hosts.protocol.identity import PublicKey

Bucket = Annotated[str, StringConstraints(pattern=r"^([A-Za-z0-9][A-Za-z0-9_-]{0,63})?$")]
_ENROLLMENT_FILE = FileRule(
    missing_remedy="create it, an empty one will do; add what `smartgw keygen` prints"
)


def _public_key(value: str) -> str:
    try:
        return PublicKey.parse(value).text
    except ValueError:
        refuse("is not a public key", "write it as `smartgw gateways add` prints it: ed25519:...")


class TrustConfig(Section):
    """The hosts that the gateway trusts."""

    mode: NeedsRestart[Literal["enrolment", "first-use"]] = Field(
        default="enrolment",
        description='"enrolment" routes only to enrolled hosts. "first-use" trusts the first key '
        "of each host id. It is for development only, because anyone on the bus can then take over"
        " an app.",
    )
    file: Annotated[FilePath | None, _ENROLLMENT_FILE] = Field(
        default=None,
        validate_default=True,
        examples=["/etc/smartgw/hosts.toml"],
        description="The enrolment file, with the key, apps and expiry of each host. A change "
        "applies within two seconds. Hosts can also be enrolled through the API. If both have an "
        'entry for a host, the file applies. Not allowed with "first-use".',
    )

    @field_validator("file")
    @classmethod
    def _as_the_mode_says(cls, value: Path | None, info: ValidationInfo) -> Path | None:
        mode = info.data.get("mode")
        if mode == "first-use" and value is not None:
            refuse(
                'has no meaning with mode = "first-use", which trusts any key',
                'write mode = "enrolment", or remove trust.file',
            )
        return value


class IdentityConfig(Section):
    """The cluster's own key, which all its gateways share."""

    seed_file: Annotated[FilePath | None, SEED_FILE] = Field(
        default=None,
        examples=["/etc/smartgw/cluster.seed"],
        description="File with the seed of the cluster's key, readable by its owner only. Create "
        "it with `smartgw keygen`. Peers verify this key, and it signs the files in `state.dir`. "
        "Without it, the gateway creates a key there that no other gateway has.",
    )


class StateConfig(Section):
    """The shared state of all gateways, and the files that outlive a restart."""

    model_config = ConfigDict(serialize_by_alias=True)

    dir: Annotated[FilePath | None, FileRule(may_be_missing="folder")] = Field(
        default=None,
        examples=["/var/lib/smartgw"],
        description="Folder for the last hosts and the last shared state. With it, a gateway can "
        "start without the bus, after it has verified each host. Off by default: then such a "
        "gateway returns 503 until it reaches the bus. Each gateway needs its own folder.",
    )
    bucket: Bucket = Field(
        default="smartgw",
        description="JetStream key-value bucket for the shared state: apps, enrolments, domains "
        "and zones. All gateways with the same bucket share it, even from different clusters. It "
        "is created if it is missing. If you set it, a gateway waits for the bucket when it "
        "starts. If you do not and the bus has no JetStream, the gateway serves the announced "
        "apps, and nothing can be registered. An empty text always turns the shared state off.",
    )
    replicas: Literal[1, 3, 5] = Field(
        default=1,
        description="Number of NATS servers that store the bucket, if this gateway creates it. Use"
        " 3 in a NATS cluster, so that one server may fail.",
    )
    reconcile: Seconds = Field(
        default=300.0,
        description="Seconds between two reads of the whole bucket, which find missed changes. "
        "Each read transfers 40 MB for 100,000 apps. Certificates are larger, and are read a "
        "twelfth as often.",
    )
    sources: Annotated[tuple[ValidatorUrl, ...], AfterValidator(unique)] = Field(
        default=(),
        alias="from",
        max_length=16,
        examples=[["https://api.smart-app.example"]],
        description="URLs of the API of gateways of this cluster. With them, this gateway stands "
        "apart: it gets signed bundles of its own tenants there, and never uses the bucket.",
    )
    keys: tuple[Annotated[str, AfterValidator(_public_key)], ...] = Field(
        default=(),
        validate_default=True,
        max_length=2,
        examples=[["ed25519:11qYAYKxCrfVS_7TyWQHOg7hcvPapiMlrwIaaPcHURo"]],
        description="For a gateway apart: the public key of the cluster, which signs its bundles. "
        "Name two while the cluster changes its key.",
    )
    token_file: Annotated[FilePath | None, SECRET_FILE] = Field(
        default=None,
        validate_default=True,
        examples=["/etc/smartgw/gateway.token"],
        description="For a gateway apart: file with the token from `smartgw gateways add`, readable"
        " by its owner only. A new token is used without a restart.",
    )
    cert_file: Annotated[FilePath | None, FileRule(mode=0o640)] = Field(
        default=None,
        examples=["/etc/smartgw/gateway.pem"],
        description="For a gateway apart: PEM file with a client certificate and its key.",
    )
    tls_ca: FilePath | None = Field(
        default=None,
        examples=["/etc/smartgw/sources-ca.pem"],
        description="PEM file with the trusted authorities for `state.from`. By default the "
        "system's.",
    )

    @field_validator("sources")
    @classmethod
    def _has_a_state(cls, value: tuple[str, ...], info: ValidationInfo) -> tuple[str, ...]:
        if value and info.data.get("bucket") == "":
            refuse('stands beside bucket = "", which turns the state off', "remove state.bucket")
        return value

    @field_validator("keys", "token_file")
    @classmethod
    def _as_sources_need(cls, value: object, info: ValidationInfo) -> object:
        sources = info.data.get("sources")
        if sources and not value:
            remedy = "write the settings that `smartgw gateways add` prints"
            refuse("is missing, and state.from needs it", remedy)
        if value and sources == ():
            refuse("is for a gateway apart", "write from under [state], or remove this")
        return value

    @property
    def required(self) -> bool:
        """Whether the operator configured the bucket, so that nothing is served before it
        was read.
        """
        return "bucket" in self.model_fields_set
