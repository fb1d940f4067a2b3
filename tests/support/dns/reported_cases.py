"""Zones and queries from bug reports against other name servers."""

SOA = "^z. SOA 60"
REPORTS = {
    "D01 a wildcard that is an empty non-terminal": (
        "f.*.e A 192.0.2.1\n",
        {"x.e.z. A": f"NOERROR | AA | {SOA}", "y.x.e.z. A": f"NOERROR | AA | {SOA}"},
    ),
    "D03 an encloser without a wildcard of its own": (
        "*.d A 192.0.2.1\nr.c.d A 192.0.2.2\n",
        {
            "x.c.d.z. A": f"NXDOMAIN | AA | {SOA}",
            "x.r.c.d.z. A": f"NXDOMAIN | AA | {SOA}",
            "x.d.z. A": "NOERROR | AA | x.d.z. A 192.0.2.1",
        },
    ),
    "D04 a name below takes the name above from the wildcard": (
        "* A 192.0.2.1\n_443._tcp.www TXT x\n",
        {
            "www.z. A": f"NOERROR | AA | {SOA}",
            "_tcp.www.z. A": f"NOERROR | AA | {SOA}",
            "x.www.z. A": f"NXDOMAIN | AA | {SOA}",
        },
    ),
    "D06 a question for the CNAME of a wildcard is not chased": (
        "* CNAME a.b\na.b A 192.0.2.1\n",
        {
            "x.z. CNAME": "NOERROR | AA | x.z. CNAME a.b.z.",
            "x.z. A": "NOERROR | AA | x.z. CNAME a.b.z. | a.b.z. A 192.0.2.1",
        },
    ),
    "D07 loops end with the chain so far": (
        "a CNAME b\nb CNAME a\ns CNAME s\n*.w CNAME x.w\nd DNAME e\ne DNAME d\n",
        {
            "a.z. A": "NOERROR | AA | a.z. CNAME b.z. | b.z. CNAME a.z.",
            "s.z. A": "NOERROR | AA | s.z. CNAME s.z.",
            "y.w.z. A": "NOERROR | AA | y.w.z. CNAME x.w.z. | x.w.z. CNAME x.w.z.",
            "x.d.z. A": "NOERROR | AA | d.z. DNAME e.z. | x.d.z. CNAME x.e.z. | e.z. DNAME d.z."
            " | x.e.z. CNAME x.d.z.",
        },
    ),
    "D08 a CNAME to a name of ours that is missing": (
        "a CNAME b\nc CNAME a\n",
        {
            "a.z. A": f"NXDOMAIN | AA | a.z. CNAME b.z. | {SOA}",
            "c.z. A": f"NXDOMAIN | AA | c.z. CNAME a.z. | a.z. CNAME b.z. | {SOA}",
        },
    ),
    "D09 a CNAME out of our zones": (
        "a CNAME www.example.org.\n",
        {"a.z. A": "NOERROR | AA | a.z. CNAME www.example.org."},
    ),
    "D11 a wildcard that owns a DNAME": (
        "* DNAME some.domain.\n* A 192.0.2.1\n",
        {
            "a.*.z. DNAME": "NOERROR | AA | *.z. DNAME some.domain. | a.*.z. CNAME a.some.domain.",
            "a.z. A": "NOERROR | AA | a.z. A 192.0.2.1",
            "b.a.z. TXT": f"NOERROR | AA | {SOA}",
        },
    ),
    "D12 names below a cut": (
        "s NS ns.s\ns NS ns.t\ns A 192.0.2.9\nns.s A 192.0.2.1\nx.s A 192.0.2.2\nu.s NS ns.u.s\n"
        "t NS ns.t\nns.t AAAA 2001:db8::1\n",
        {
            question: "NOERROR | ^s.z. NS ns.s.z. | ^s.z. NS ns.t.z. | +ns.s.z. A 192.0.2.1"
            " | +ns.t.z. AAAA 2001:db8::1"
            for question in ("s.z. A", "x.s.z. A", "n.s.z. TXT", "u.s.z. NS", "u.s.z. DS")
        },
    ),
    "D14 a wildcard stands for several labels": (
        "* A 192.0.2.1\n",
        {"a.b.c.z. A": "NOERROR | AA | a.b.c.z. A 192.0.2.1"},
    ),
    "D15 off-zone": ("", {"y. A": "REFUSED", ". NS": "REFUSED", "az. A": "REFUSED"}),
    "an address and more for what MX, SRV and SVCB name": (
        "m MX 1 t\nv SRV 1 1 443 t\nh HTTPS 1 t\nt A 192.0.2.1\n",
        {
            "m.z. MX": "NOERROR | AA | m.z. MX 1 t.z. | +t.z. A 192.0.2.1",
            "v.z. SRV": "NOERROR | AA | v.z. SRV 1 1 443 t.z. | +t.z. A 192.0.2.1",
            "h.z. HTTPS": "NOERROR | AA | h.z. HTTPS 1 t.z. | +t.z. A 192.0.2.1",
        },
    ),
    "a chain that comes to the DNAME that it began with": (
        "d DNAME t\nx.t CNAME d\n",
        {
            "x.d.z. DNAME": "NOERROR | AA | d.z. DNAME t.z. | x.d.z. CNAME x.t.z. | "
            "x.t.z. CNAME d.z."
        },
    ),
    "a DNAME that leads to more records than are written for one name": (
        "d DNAME t\n" + "".join(f"x.t A 192.0.2.{number}\n" for number in range(17)),
        {"x.d.z. A": "NOERROR | AA | d.z. DNAME t.z. | x.d.z. CNAME x.t.z."},
    ),
    "no address of what a DNAME hides": (
        "d DNAME t\ns.d A 192.0.2.1\nm MX 1 s.d\nc NS s.d\nc NS s.c\ns.c A 192.0.2.2\n",
        {
            "m.z. MX": "NOERROR | AA | m.z. MX 1 s.d.z.",
            "x.c.z. A": "NOERROR | ^c.z. NS s.d.z. | ^c.z. NS s.c.z. | +s.c.z. A 192.0.2.2",
        },
    ),
    "ANY is one rrset, the smallest (RFC 8482)": (
        "a TXT longer-than-an-address\na A 192.0.2.1\nc CNAME a\n* MX 1 a\ne.n A 192.0.2.1\n"
        "d DNAME a\n",
        {
            "a.z. ANY": "NOERROR | AA | a.z. A 192.0.2.1",
            "c.z. ANY": "NOERROR | AA | c.z. CNAME a.z.",
            "x.z. ANY": "NOERROR | AA | x.z. MX 1 a.z. | +a.z. A 192.0.2.1",
            "n.z. ANY": f"NOERROR | AA | {SOA}",
            "x.d.z. ANY": "NOERROR | AA | d.z. DNAME a.z. | x.d.z. CNAME x.a.z.",
        },
    ),
    "the parent answers for the DS of a cut": (
        "s NS ns.s\ns DS 1 13 2 " + "ab" * 32 + "\nt NS ns.t\n",
        {
            "s.z. DS": f"NOERROR | AA | s.z. DS 1 13 2 {'ab' * 32}",
            "t.z. DS": f"NOERROR | AA | {SOA}",
            "x.t.z. DS": "NOERROR | ^t.z. NS ns.t.z.",
        },
    ),
    "case is kept and does not matter": (
        "UPPER A 192.0.2.1\nc CNAME MiXed.Z.\nmixed A 192.0.2.2\n",
        {
            "upper.z. A": "NOERROR | AA | upper.z. A 192.0.2.1",
            "UpPer.Z. A": "NOERROR | AA | UpPer.Z. A 192.0.2.1",
            "C.z. A": "NOERROR | AA | C.z. CNAME MiXed.Z. | MiXed.Z. A 192.0.2.2",
        },
    ),
    "types of messages": (
        "",
        {f"z. {kind}": "REFUSED" for kind in ("AXFR", "IXFR", "OPT", "TSIG", "TYPE0", "MAILA")},
    ),
    "an unknown type": ("a A 192.0.2.1\n", {"a.z. TYPE65535": f"NOERROR | AA | {SOA}"}),
}
