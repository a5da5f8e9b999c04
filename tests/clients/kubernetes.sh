#!/bin/sh
# kubernetes.sh FOLDER: builds kube-apiserver from the source package of Debian 12 and unpacks its kubectl, both into FOLDER.
# Nothing is installed. Needs apt, dpkg and go; takes about ten minutes on two processors.
set -eu
folder=$1
state=$folder/making
mkdir -p "$state/lists/partial" "$state/archives/partial" "$state/go/src/k8s.io/kubernetes"
: > "$state/status"

# shellcheck disable=SC2016  # apt fills it in
mirror=$(apt-get indextargets --format '$(REPO_URI)' 'Created-By: Packages' 'Origin: Debian' 'Label: Debian' | sort -u | sed -n 1p)
for kind in deb deb-src; do
    echo "$kind [signed-by=/usr/share/keyrings/debian-archive-keyring.gpg] $mirror bookworm main"
done > "$state/sources.list"

apt() {
    apt-get -qq -o Dir::Etc::SourceList="$state/sources.list" -o Dir::Etc::SourceParts=- \
        -o Dir::State="$state" -o Dir::State::Lists="$state/lists" -o Dir::State::Status="$state/status" \
        -o Dir::Cache="$state" -o APT::Sandbox::User=root -o Acquire::Languages=none \
        -o Acquire::IndexTargets::deb::DEP-11::DefaultEnabled=false "$@"
}
apt update
cd "$state/archives"
apt download kubernetes-client golang-github-modern-go-reflect2-dev
apt source --download-only kubernetes
dpkg-deb --fsys-tarfile kubernetes-client_*.deb | tar -x -C "$folder" --strip-components=3 ./usr/bin/kubectl
tar -xf kubernetes_*.orig.tar.* -C "$state/go/src/k8s.io/kubernetes" --strip-components=1

cd "$state/go/src/k8s.io/kubernetes"
# The vendored copy relies on Go runtime internals from before 1.18, and crashes intermittently.
rm -r vendor/github.com/modern-go/reflect2
dpkg-deb --fsys-tarfile "$state"/archives/golang-*.deb | tar -x -C vendor --strip-components=5 ./usr/share/gocode/src
export GO111MODULE=off CGO_ENABLED=0 GOFLAGS='' GOPATH="$state/go" GOCACHE="$state/cache"
# Compiling is much faster without inlining and debug information.
build() {
    go build -gcflags='all=-l -dwarf=false' -ldflags='-s -w' "$@"
}
# The source package lacks the OpenAPI definitions. Generate them as its makefile does.
build -o "$state/openapi-gen" ./vendor/k8s.io/kube-openapi/cmd/openapi-gen
described=$(grep -rl --include='*.go' '^ *// *+k8s:openapi-gen=' cmd pkg plugin staging | xargs -n1 dirname | sort -u \
    | grep -v -e code-generator -e sample-apiserver | sed 's,^staging/src,vendor,; s,^,k8s.io/kubernetes/,' | paste -sd,)
"$state/openapi-gen" -i "$described" -p k8s.io/kubernetes/pkg/generated/openapi -O zz_generated.openapi \
    -h hack/boilerplate/boilerplate.generatego.txt -r "$state/violations"
build -o "$folder/kube-apiserver" ./cmd/kube-apiserver
cd "$folder"
rm -rf "$state"
