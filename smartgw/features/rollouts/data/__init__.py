"""Worker-side code: splits traffic between the two versions of a rollout."""
