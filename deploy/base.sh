#!/bin/sh
# Builds the Dockerfile's base images from Debian 12 and its Python 3.11.2, for machines that reach no registry. The
# results are tagged with the official images' names, although those images have a different build of Python.
# Needs root, debootstrap (Debian: apt install debootstrap) and a container engine: `make docker-base`.
set -eu
builder=$(sed -n 's/^FROM \([^ ]*\) AS build$/\1/p' "$(dirname "$0")/Dockerfile")
if docker image inspect "$builder" "$builder-slim" >/dev/null 2>&1; then
    echo "$builder and $builder-slim already exist"
    exit 0
fi
echo "building $builder and $builder-slim from Debian packages; this takes a few minutes"
root=$(mktemp -d)
trap 'rm -rf "$root"' EXIT
import_as() {
    tar -C "$root" -c --exclude='./var/cache/apt/*.bin' --exclude='*.deb' --exclude='./var/lib/apt/lists/*' \
        --exclude='./var/log/*' --exclude=./usr/share/doc --exclude=./usr/share/locale --exclude=./usr/share/man . |
        docker import --change 'LABEL kvstore.base=debootstrap' - "$1"
}
debootstrap --variant=minbase --include=ca-certificates,python3-venv bookworm "$root" "$@" >/dev/null
ln -s python3 "$root/usr/bin/python"
import_as "$builder-slim"
chroot "$root" sh -c 'apt-get update && apt-get install -y --no-install-recommends gcc libc6-dev libpython3-dev' >/dev/null
import_as "$builder"
