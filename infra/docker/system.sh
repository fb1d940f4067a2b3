#!/bin/sh
# Usage: system.sh ROOT PREFIX
# Fills the folder ROOT with the Python that is installed in PREFIX, and with what it needs of this
# Debian release: no shell, no package manager.
set -eu
root=$1 prefix=$2 python=python3.15

. /etc/os-release
case $VERSION_ID in
13) libraries="gcc-14-base libmpdec4 libssl3t64 openssl-provider-legacy" ;;
# Tests also assemble the image on Debian 12.
12) libraries="gcc-12-base libssl3" ;;
*) echo "the base must be Debian 13, not $PRETTY_NAME" >&2; exit 1 ;;
esac

cd "$(mktemp -d)"
chown _apt .
apt-get download \
    base-files ca-certificates media-types netbase tzdata \
    libc6 libgcc-s1 libstdc++6 \
    libbz2-1.0 libffi8 liblzma5 libsqlite3-0 libuuid1 libzstd1 zlib1g \
    $libraries
mkdir -p "$root/var/lib/dpkg/status.d"
for package in *.deb; do
    dpkg-deb --extract "$package" "$root"
    # Scanners look here in an image without dpkg.
    dpkg-deb --field "$package" > "$root/var/lib/dpkg/status.d/${package%%_*}"
done

cd "$root"
find usr/share/doc -type f ! -name copyright -delete
rm -rf usr/share/man usr/sbin/* usr/lib/*/gconv usr/lib/*/libmvec.so.*

# What the packages' own scripts would do.
mkdir -p usr/lib/ssl
cat usr/share/ca-certificates/mozilla/*.crt > etc/ssl/certs/ca-certificates.crt
ln -s /etc/ssl/certs usr/lib/ssl/certs
ln -s /etc/ssl/certs/ca-certificates.crt usr/lib/ssl/cert.pem

install -D -t usr/local/bin "$prefix/bin/$python"
cp -a "$prefix/lib" usr/local
(
    cd "usr/local/lib/$python"
    # pip, build files, test modules, and modules whose libraries the image leaves out.
    rm -rf site-packages/* ensurepip config-* ../pkgconfig curses tkinter
    # Tools for developers.
    rm -rf idlelib profiling/sampling pydoc_data turtle*
    cd lib-dynload
    rm -f ./*_test* _xx* xx* _curses* _dbm.* _gdbm.* _tkinter.* readline.*
)
echo /usr/local/lib > etc/ld.so.conf
/sbin/ldconfig -r .
chroot . "/usr/local/bin/$python" -I -m compileall -q --invalidation-mode checked-hash "/usr/local/lib/$python"
# Fail now if a new base needs a library that is not listed above.
modules=$(ls "usr/local/lib/$python/lib-dynload" | cut -d . -f 1 | paste -s -d ,)
chroot . "/usr/local/bin/$python" -I -c "import $modules"

printf 'root:x:0:0::/root:\nsmartgw:x:10001:10001::/var/lib/smartgw:\n' > etc/passwd
printf 'root:x:0:\nsmartgw:x:10001:\n' > etc/group
install -d -o 10001 -g 10001 var/lib/smartgw tokens
