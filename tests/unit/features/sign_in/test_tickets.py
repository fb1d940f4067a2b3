"""Which gateways accept a ticket, and for how long."""

from dataclasses import asdict, dataclass, replace

from smartgw.base.encryption import Encryptor
from smartgw.features.credentials.settings import OidcConfig
from smartgw.features.sign_in.data.tickets import Purpose, Ticket, Tickets
from smartgw.features.sign_in.logins import new_login
from tests.support.gateways.gateway import identity_of

TICKET = Ticket(expires=100, audience=["default", "wiki", "wiki.example"], user="ann")


def tickets(*keys: str, issuer: str = "https://id.example") -> Tickets:
    return Tickets(Encryptor(map(identity_of, keys)), OidcConfig(issuer=issuer, client_id="a"))


def test_a_session_lasts_until_its_key_is_retired() -> None:
    sealed = tickets("old").seal(Purpose.SESSION, TICKET)
    assert tickets("new", "old").open(Purpose.SESSION, sealed, now=0) == TICKET
    assert tickets("new").open(Purpose.SESSION, sealed, now=0) is None


def test_sealing_a_ticket_again_keeps_its_key() -> None:
    rotating = tickets("new", "old")
    opened = rotating.open(Purpose.CODE, tickets("old").seal(Purpose.CODE, TICKET), now=0)
    assert opened is not None
    sealed = rotating.seal(Purpose.LOGIN, new_login(replace(opened, lifetime=100)))
    assert rotating.open(Purpose.LOGIN, sealed, now=0) is not None
    assert tickets("new").open(Purpose.LOGIN, sealed, now=0) is None


def test_invalid_tickets() -> None:
    own = tickets("key")
    sealed = own.seal(Purpose.CODE, TICKET)
    assert own.open(Purpose.CODE, sealed, now=99) == TICKET
    assert own.open(Purpose.CODE, sealed, now=100) is None
    assert own.open(Purpose.CODE, sealed, now=-86_400) is None
    assert own.open(Purpose.SESSION, sealed, now=0) is None
    assert tickets("key", issuer="https://other.example").open(Purpose.CODE, sealed, now=0) is None
    for length in range(len(sealed)):
        for suffix in ("", "\xff", "\udc80"):
            assert own.open(Purpose.CODE, sealed[:length] + suffix, now=0) is None


def test_a_field_that_another_version_wrote_is_ignored() -> None:
    """The cookies of version 0.2.0 have this one."""

    @dataclass(frozen=True)
    class OtherTicket(Ticket):
        renewed: int = 1

    sealed = tickets("key").seal(Purpose.SESSION, OtherTicket(**asdict(TICKET)))
    assert tickets("key").open(Purpose.SESSION, sealed, now=0) == TICKET
