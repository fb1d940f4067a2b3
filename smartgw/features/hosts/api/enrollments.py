"""API operations for enrollments."""

import time
from dataclasses import replace
from functools import partial
from typing import Any

from smartgw.control.api import models
from smartgw.control.api.models import rfc3339
from smartgw.control.api.operations import ApiRequest, Reply
from smartgw.control.api.resources import Records, Resource
from smartgw.features.apps.queries import of_tenant_apps
from smartgw.features.hosts.api.models import (
    EnrollmentListQuery,
    EnrollmentResource,
    EnrollmentWrite,
)
from smartgw.features.hosts.going_back import enrollment_to_store
from smartgw.features.hosts.records import BY_WILDCARD_TENANT, ENROLLMENTS, enrollment_key
from smartgw.state.config_state import ConfigState
from smartgw.state.interface import Intent
from smartgw.state.kinds import key_of
from smartgw.state.lookups import BY_APP
from smartgw_hosts.protocol.enrollment import Enrollment
from smartgw_hosts.protocol.identity import PublicKey
from smartgw_hosts.protocol.ids import check_id


def enrollment_of(cluster: str, host_id: str, body: EnrollmentWrite) -> Enrollment:
    """Build an enrollment record from a request body."""
    key, apps = PublicKey.parse(body.key), tuple(body.apps)
    expires = None if body.expires is None else models.parse_unix_time(body.expires)
    return Enrollment(host_id, key, cluster, apps, expires)


def with_creator(enrollment: Enrollment, intent: Intent) -> Enrollment:
    """Attribute an enrollment to the author of its change."""
    if (call := intent.author) is None:
        return enrollment
    return replace(enrollment, created_by=call.author, creator_tokens=call.tokens)


def _enrollment_json(desired: ConfigState, enrollment: Enrollment) -> dict[str, Any]:
    return {
        "host_id": enrollment.host_id,
        "cluster": enrollment.cluster,
        "key": enrollment.key.text,
        "key_id": enrollment.key.key_id,
        "apps": list(enrollment.apps),
        "expires": None if enrollment.expires is None else rfc3339(enrollment.expires),
        "created_by": enrollment.created_by,
    }


def _page(records: Records, state: ConfigState, call: ApiRequest) -> Reply:
    query: EnrollmentListQuery = call.query
    keys = None
    if query.tenant is not None:
        keys = {
            *map(key_of, of_tenant_apps(state, Enrollment, query.tenant)),
            *state.find_keys(ENROLLMENTS, BY_WILDCARD_TENANT, query.tenant),
        }
    elif query.app is not None:
        keys = set(state.find_keys(ENROLLMENTS, BY_APP, query.app))

    def matches(enrollment: Enrollment) -> bool:
        return (
            query.cluster in (None, enrollment.cluster)
            and query.app in (None, *enrollment.apps)
            and (keys is None or key_of(enrollment) in keys)
        )

    return records.page(call, "enrollments", matches, keys)


_check_cluster = partial(check_id, "cluster id")

ENROLLMENTS_API = Resource(
    kind=ENROLLMENTS,
    name="enrollment",
    path="/api/v3/enrollments/{cluster}/{host_id}",
    tag="enrollments",
    key=enrollment_key,
    make=enrollment_of,
    merge=lambda state, enrollment, named, intent: enrollment_to_store(
        state,
        with_creator(enrollment, intent),
        intent,
        sets_expiry="expires" in named,
        now=time.time(),
    ),
    body=EnrollmentWrite,
    model=EnrollmentResource,
    shown=_enrollment_json,
    checks={"cluster": _check_cluster, "host_id": partial(check_id, "host id")},
    query=EnrollmentListQuery,
    page=_page,
    docs={
        "list": (
            "List enrollments",
            "Returns the enrollments of all clusters.",
        ),
        "read": (
            "Get an enrollment",
            "Returns the enrollment as currently applied on this gateway.",
        ),
        "put": (
            "Create or replace an enrollment",
            (
                "Takes effect on every gateway of the host's cluster within two seconds. This "
                "operation is idempotent. An expired key stays expired unless the request has "
                "`expires`. A key that `smartgw hosts revoke` has revoked stays so until you "
                "delete the enrollment."
            ),
        ),
        "delete": (
            "Delete an enrollment",
            "The host stops receiving traffic and its connections are closed within two seconds.",
        ),
    },
)
