#!/bin/sh
# Unpacks into the folder $1 what Python needs of this Debian release: no shell, no package manager.
set -eu
root=$1

. /etc/os-release
case $VERSION_ID in
13) python=python3.13 libraries="gcc-14-base libssl3t64 libzstd1 openssl-provider-legacy" ;;
# Tests also assemble the image on Debian 12, which has no post-quantum key exchange.
12) python=python3.11 libraries="gcc-12-base libssl3" ;;
*) echo "the base must be Debian 13, not $PRETTY_NAME" >&2; exit 1 ;;
esac

cd "$(mktemp -d)"
chown _apt .
apt-get download \
    base-files ca-certificates media-types netbase tzdata \
    libc6 libgcc-s1 libstdc++6 \
    libbz2-1.0 libexpat1 libffi8 liblzma5 libsqlite3-0 libuuid1 zlib1g \
    $libraries "lib$python-minimal" "lib$python-stdlib" "$python-minimal"
mkdir -p "$root/var/lib/dpkg/status.d"
for package in *.deb; do
    dpkg-deb --extract "$package" "$root"
    # Scanners look here in an image without dpkg.
    dpkg-deb --field "$package" > "$root/var/lib/dpkg/status.d/${package%%_*}"
done

cd "$root"
find usr/share/doc -type f ! -name copyright -delete
rm -rf usr/share/man usr/sbin/* usr/lib/*/gconv

# What the packages' own scripts would do.
mkdir -p usr/lib/ssl
cat usr/share/ca-certificates/mozilla/*.crt > etc/ssl/certs/ca-certificates.crt
ln -s /etc/ssl/certs usr/lib/ssl/certs
ln -s /etc/ssl/certs/ca-certificates.crt usr/lib/ssl/cert.pem
"$python" -m compileall -q --invalidation-mode checked-hash -x sitecustomize "usr/lib/$python"

printf 'root:x:0:0::/root:\nsmartgw:x:10001:10001::/var/lib/smartgw:\n' > etc/passwd
printf 'root:x:0:\nsmartgw:x:10001:\n' > etc/group
install -d -o 10001 -g 10001 var/lib/smartgw tokens
