#!/bin/sh
# Runs the test CA at the address $1, with the DNS server $2. It writes the certificate of its own API to api.pem.
set -e
openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -subj /CN=pebble \
    -addext "subjectAltName=IP:$1" -keyout api.key -out api.pem
cat > pebble.json <<END
{"pebble": {"listenAddress": "$1:14000", "managementListenAddress": "$1:15000",
            "certificate": "api.pem", "privateKey": "api.key", "httpPort": 80, "tlsPort": 443}}
END
# By default, it adds random delays and errors.
PEBBLE_VA_NOSLEEP=1 PEBBLE_WFE_NONCEREJECT=0 exec pebble -config pebble.json -dnsserver "$2"
