"""Combines the Ingress and Gateway API translators."""

from collections import defaultdict
from dataclasses import replace

from smartgw.kubernetes.gateway_api import translate_gateway_api
from smartgw.kubernetes.ingress import translate_ingresses
from smartgw.kubernetes.model import ANY_HOSTNAME, Source, Translation, TranslationSettings
from smartgw.kubernetes.objects import Objects


def translate(objects: Objects, policy: TranslationSettings) -> Translation:
    """Translate all objects. A new hostname goes to the tenant of its oldest Ingress or route."""
    while True:
        translation = translate_ingresses(objects, policy) + translate_gateway_api(objects, policy)
        winners = _contested_hostnames(translation, policy)
        if not winners:
            return translation
        policy = replace(policy, site_tenants={**policy.site_tenants, **winners})


def _contested_hostnames(translation: Translation, policy: TranslationSettings) -> dict[str, str]:
    """Return the rightful tenant of each hostname that the translators gave to different ones."""
    claimants: dict[str, set[Source]] = defaultdict(set)
    for site in translation.sites:
        if site.hostname != ANY_HOSTNAME and site.hostname not in policy.site_tenants:
            claimants[site.hostname].update(
                rule.source
                for rule in site.rules
                if policy.tenant(rule.source.namespace) == site.tenant
            )
    return {
        hostname: policy.tenant(min(sources, key=lambda source: source.seniority).namespace)
        for hostname, sources in claimants.items()
        if len({policy.tenant(source.namespace) for source in sources}) > 1
    }
