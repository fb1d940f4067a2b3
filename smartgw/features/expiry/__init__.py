"""Deletes the apps and links whose time has come."""
