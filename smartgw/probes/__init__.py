"""Looks from outside at what a hostname really serves (contract 16.18)."""
