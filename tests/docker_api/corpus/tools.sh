#!/bin/sh
# A stub for the tools that Dockerfiles call. It logs its arguments and creates the files that later steps expect.
set -e
name=${0##*/}
case $name in
bash) exec busybox sh "$@" ;;
docker-entrypoint.sh) exec "$@" ;;
esac
line=$name
last=
output=
previous=
number=
for arg in "$@"; do
    line="$line|$arg"
    case $previous in
    -o | -d) output=$arg ;;
    -u | --uid | -g | --gid) [ -z "$number" ] && number=$arg ;;
    -r) [ -f "$arg" ] && line="$line{$(tr '\r\n' '. ' < "$arg")}" ;;
    esac
    previous=$arg
    last=$arg
done
printf '%s\n' "$line" >> "${TOOLS_LOG:-/tmp/tools.log}"
write_stub() {
    mkdir -p "$(dirname "$1")"
    printf '#!/bin/sh\necho %s\n' "$2" > "$1"
    chmod 755 "$1"
}
case $name in
addgroup | groupadd)
    grep -q "^$last:" /etc/group || echo "$last:x:${number:-101}:" >> /etc/group
    ;;
adduser | useradd)
    grep -q "^$last:" /etc/passwd || echo "$last:x:${number:-101}:${number:-101}::/home/$last:/bin/sh" >> /etc/passwd
    grep -q "^$last:" /etc/group || echo "$last:x:${number:-101}:" >> /etc/group
    ;;
apt-get)
    [ "$1" != update ] || { mkdir -p /var/lib/apt/lists && echo list > /var/lib/apt/lists/all; }
    ;;
apk) mkdir -p /lib/apk && echo "$*" >> /lib/apk/installed ;;
go) [ "$1" != build ] || write_stub "${output:-./app}" "go $GOOS $CGO_ENABLED" ;;
cargo) [ "$1" != build ] || write_stub target/release/app cargo ;;
mvn) write_stub target/app-1.0.jar mvn ;;
gradle) write_stub build/libs/app.jar gradle ;;
npm | yarn | pnpm)
    case "$*" in
    *build*) write_stub dist/index.html "$name $NODE_ENV" ;;
    *ci* | *install*) write_stub node_modules/left-pad/index.js "$name $NODE_ENV" ;;
    esac
    ;;
pip) case "$*" in *wheel*) write_stub /wheels/app.whl pip ;; esac ;;
bundle | composer) write_stub vendor/bundle/one "$name" ;;
git) [ "$1" != clone ] || write_stub "$last/README" "$2" ;;
curl) [ -z "$output" ] || write_stub "$output" "$last" ;;
esac
