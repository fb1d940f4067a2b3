"""Worker-side code: answers reachability probes."""
