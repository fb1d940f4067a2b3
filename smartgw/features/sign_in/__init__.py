"""Signs visitors in to apps that have the `sign_in` plugin."""
