#!/bin/sh
# Builds the Dockerfile's base images from Debian 12 and conda-forge's Python, for machines that reach no registry. The
# results are tagged with the official images' names, although those images have a different build of Python.
# Needs root, debootstrap (Debian: apt install debootstrap), micromamba and a container engine: `make docker-base`.
set -eu
builder=$(sed -n 's/^FROM \([^ ]*\) AS build$/\1/p' "$(dirname "$0")/Dockerfile")
if docker image inspect "$builder" "$builder-slim" >/dev/null 2>&1; then
    echo "$builder and $builder-slim already exist"
    exit 0
fi
for program in debootstrap micromamba; do
    command -v "$program" >/dev/null || { echo "the base images need $program, which is not on the PATH" >&2; exit 1; }
done
echo "building $builder and $builder-slim from Debian's and conda-forge's packages; this takes a few minutes"
root=$(mktemp -d)
trap 'rm -rf "$root"' EXIT
import_as() {
    tar -C "$root" -c --exclude='./var/cache/apt/*.bin' --exclude='*.deb' --exclude='./var/lib/apt/lists/*' \
        --exclude='./var/log/*' --exclude=./usr/share/doc --exclude=./usr/share/locale --exclude=./usr/share/man . |
        docker import --change 'LABEL kvstore.base=debootstrap' - "$1"
}
debootstrap --variant=minbase --include=ca-certificates bookworm "$root" "$@" >/dev/null
# No stable Debian has this Python. The package includes the headers.
micromamba create --quiet --yes --always-copy --prefix "$root/opt/python" --relocate-prefix /opt/python \
    --override-channels --channel conda-forge "python=${builder#*:}" >/dev/null
ln -s /opt/python/bin/python "$root/usr/local/bin/python"
import_as "$builder-slim"
chroot "$root" sh -c 'apt-get update && apt-get install -y --no-install-recommends gcc libc6-dev' >/dev/null
import_as "$builder"
