"""Links that sign their holders in to one private app."""
