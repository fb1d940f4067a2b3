#!/bin/sh
# Unpacks into the folder $1 what Python needs of Debian 12: no shell, no package manager.
set -eu
root=$1

cd "$(mktemp -d)"
chown _apt .
apt-get download \
    base-files ca-certificates media-types netbase tzdata \
    gcc-12-base libc6 libgcc-s1 libstdc++6 \
    libbz2-1.0 libexpat1 libffi8 liblzma5 libsqlite3-0 libssl3 libuuid1 zlib1g \
    libpython3.11-minimal libpython3.11-stdlib python3.11-minimal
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
python3.11 -m compileall -q --invalidation-mode checked-hash -x sitecustomize usr/lib/python3.11

printf 'root:x:0:0::/root:\nsmartgw:x:10001:10001::/var/lib/smartgw:\n' > etc/passwd
printf 'root:x:0:\nsmartgw:x:10001:\n' > etc/group
install -d -o 10001 -g 10001 var/lib/smartgw tokens
