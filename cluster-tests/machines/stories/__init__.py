"""Each story has a `play`, and gets machines of its own. `first_weeks` is the short round of `make test-long`.

Only the machines of a story named `recipe_*` have Docker, Caddy and keepalived.
"""
