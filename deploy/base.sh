#!/bin/sh
# Builds the Dockerfile's base image from Debian 12 and its Python 3.11.2, for machines that reach no registry. The
# result is tagged with the official image's name, although that image has a different build of Python.
# Needs root, debootstrap (Debian: apt install debootstrap) and a container engine: `make docker-base`.
set -eu
base=$(sed -n 's/^FROM \([^ ]*\) AS build$/\1/p' "$(dirname "$0")/Dockerfile")
if docker image inspect "$base" >/dev/null 2>&1; then
    echo "$base already exists"
    exit 0
fi
echo "building $base from Debian packages; this takes a few minutes"
root=$(mktemp -d)
trap 'rm -rf "$root"' EXIT
debootstrap --variant=minbase --include=ca-certificates,python3-venv bookworm "$root" "$@" >/dev/null
ln -s python3 "$root/usr/bin/python"
rm -rf "$root"/var/cache/apt/*.bin "$root"/var/cache/apt/archives/*.deb "$root"/var/lib/apt/lists/* "$root"/var/log/* \
    "$root"/usr/share/doc "$root"/usr/share/locale "$root"/usr/share/man
tar -C "$root" -c . | docker import --change 'LABEL kvstore.base=debootstrap' - "$base"
