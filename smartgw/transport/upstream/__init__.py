"""Connections to hosts and to gateways of other clusters: dialing, pools, HTTP/1.1 and HTTP/2."""
