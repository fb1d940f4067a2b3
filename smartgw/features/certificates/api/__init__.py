"""The API for listing, renewing and uploading certificates."""
