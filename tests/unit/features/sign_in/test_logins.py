"""The API hostname's logins are bounded, and only a current one can start a session."""

from dataclasses import replace

from smartgw.base.encryption import Encryptor
from smartgw.features.credentials.settings import OidcConfig
from smartgw.features.sign_in.data.tickets import Ticket, Tickets
from smartgw.features.sign_in.logins import MAX_LOGIN_BYTES, Logins, new_login, usable_login
from tests.support.gateways.gateway import identity_of

NOW = 1_800_000_000
DAY = 86_400
TICKETS = Tickets(Encryptor([identity_of("key")]), OidcConfig())


def sign_in(
    tenant: str = "acme", app_id: str = "wiki", realm: str = "~staff", age: int = 0
) -> Ticket:
    return Ticket(
        expires=NOW,
        audience=[tenant, app_id, "wiki.apps.example.com"],
        origin="https://wiki.apps.example.com",
        realm=realm,
        account="a" * 32,
        signed_in=(NOW - age) * 1000,
        lifetime=30 * DAY,
    )


class Jar:
    def __init__(self) -> None:
        self.cookies: dict[str, str] = {}

    def logins(self, now: int = NOW) -> Logins:
        return Logins(self.cookies, TICKETS, lambda _: False, now)

    def add(self, ticket: Ticket) -> list[Ticket]:
        lines, evicted = self.logins().add(new_login(ticket), replaced=())
        for line in lines:
            name, _, value = line.partition(";")[0].partition("=")
            self.cookies[name] = value
            if not value:
                del self.cookies[name]
        return evicted


def test_a_login_is_for_one_realm_of_one_tenant() -> None:
    jar = Jar()
    jar.add(sign_in())
    jar.add(sign_in(realm=""))
    logins = jar.logins()
    assert [login.realm for login in logins.of_realm(sign_in(app_id="shop"))] == ["~staff"]
    assert [login.realm for login in logins.of_realm(sign_in(realm=""))] == [""]
    others = (
        sign_in(tenant="rival"),
        sign_in(realm="~admins"),
        sign_in(app_id="shop", realm=""),
        sign_in(app_id="~staff", realm=""),
    )
    assert [logins.of_realm(other) for other in others] == [[]] * len(others)
    assert len(jar.logins(NOW + 30 * DAY - 1).active) == 2
    assert jar.logins(NOW + 30 * DAY).active == []


def test_the_cookies_are_bounded_and_every_eviction_is_reported() -> None:
    jar = Jar()
    jar.cookies["__Host-smartgw-login-12345678"] = "from a retired key"
    tickets = [sign_in(realm=f"~policy-{age}", age=age) for age in reversed(range(40))]
    evicted = [login for ticket in tickets for login in jar.add(ticket)]
    assert len("; ".join(map("=".join, jar.cookies.items()))) <= MAX_LOGIN_BYTES
    active = jar.logins().active
    assert len(active) == len(jar.cookies) >= 10
    assert [*evicted, *active] == [new_login(ticket) for ticket in tickets]


def test_the_shorter_of_the_old_and_the_current_length_applies() -> None:
    login = new_login(sign_in(age=10 * DAY))
    assert usable_login([login], 30 * DAY, NOW) == login
    assert usable_login([login], 7 * DAY, NOW) is None
    assert usable_login([login], 90 * DAY, NOW + 20 * DAY) is None
    assert usable_login([replace(login, reauthenticate=True)], 30 * DAY, NOW) is None


def test_the_shortest_session_is_shared_too() -> None:
    login = new_login(sign_in())
    assert usable_login([login], 60, NOW + 30) == login
    assert usable_login([login], 60, NOW + 59) is None
