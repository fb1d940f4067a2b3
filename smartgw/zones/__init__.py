"""Looks after zones beyond their answers: secondaries, and the keys of signed zones."""
