"""Connects the hosts feature to the gateway."""

from smartgw.control.feature import Feature
from smartgw.features.hosts.problems import (
    APP_DOWN,
    CLOCK_SKEW,
    ENROLMENT_REJECTED,
    FIRST_USE,
    FORGED_MESSAGES,
    HOST_DUPLICATE,
    HOST_NOT_ENROLLED,
    HOST_UNPROVEN,
    HOSTS_LOST,
    HOSTS_RESTORED,
    HOSTS_UNHEARD,
)
from smartgw.features.hosts.records import KINDS


class HostsFeature(Feature):
    """Hosts: discovery, enrollment and draining."""

    kinds = KINDS

    problems = (
        APP_DOWN,
        CLOCK_SKEW,
        ENROLMENT_REJECTED,
        FIRST_USE,
        FORGED_MESSAGES,
        HOSTS_LOST,
        HOSTS_RESTORED,
        HOSTS_UNHEARD,
        HOST_DUPLICATE,
        HOST_NOT_ENROLLED,
        HOST_UNPROVEN,
    )
