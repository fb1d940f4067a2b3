"""Zones for secondaries: transfers, NOTIFY and catalog zones."""
