#!/bin/sh
# debian13.sh FOLDER [--suite NAME] [--whole] PACKAGE...: unpacks packages of Debian 13, or of another suite such as sid, into
# FOLDER, on any host release. --whole includes their dependencies. Nothing is installed and no maintainer script
# runs. Needs apt and dpkg.
set -eu
folder=$1
shift
suite=trixie
if [ "$1" = --suite ]; then
    suite=$2
    shift 2
fi
state=$folder/apt
mkdir -p "$state/lists/partial" "$state/archives/partial"
: > "$state/status"

mirror() {
    # shellcheck disable=SC2016  # apt fills it in
    apt-get indextargets --format '$(REPO_URI)' \
        'Created-By: Packages' 'Origin: Debian' 'Label: Debian' | sort -u | sed -n 1p
}
mirror=$(mirror)
if [ -z "$mirror" ]; then
    apt-get -qq update
    mirror=$(mirror)
fi
echo "deb [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror $suite main" > "$state/sources.list"

apt() {
    apt-get -qq -o Dir::Etc::SourceList="$state/sources.list" -o Dir::Etc::SourceParts=- \
        -o Dir::State="$state" -o Dir::State::Lists="$state/lists" -o Dir::State::Status="$state/status" \
        -o Dir::Cache="$state" -o APT::Sandbox::User=root -o Acquire::Languages=none \
        -o Acquire::IndexTargets::deb::DEP-11::DefaultEnabled=false "$@"
}
apt update
cd "$state/archives"
if [ "$1" = --whole ]; then
    shift
    apt install --download-only --no-install-recommends -y "$@"
else
    apt download "$@"
fi
for package in *.deb; do
    # Some packages contain `/lib/...`, while others make `/lib` a symlink.
    dpkg-deb --fsys-tarfile "$package" | tar -xp --keep-directory-symlink -C "$folder"
done
rm -rf "$state"
