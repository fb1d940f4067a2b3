"""Custom domains: claims, ownership proofs and periodic checks."""
