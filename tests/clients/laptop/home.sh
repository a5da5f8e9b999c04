# Furnishes the laptop's home. Of the two keys with a forced command, `single` carries one connection.
mkdir bin images processes tmp
touch bin/berth bin/docker
for key in host-key shell forced single stranger; do ssh-keygen -q -t ed25519 -N '' -f $key; done
cat > authorized <<END
$(cat shell.pub)
restrict,command="echo Welcome; berth -H cluster system dial-stdio" $(cat forced.pub)
command="docker -H unix:///run/berth/cluster.sock system dial-stdio" $(cat single.pub)
END
echo "* $(cat host-key.pub)" > known
cat > config <<END
UserKnownHostsFile /srv/known
RequestTTY force
Host 192.0.2.*
    IdentityFile /srv/shell
END
for key in forced single stranger; do
    printf '%s\n' "Host $key" 'HostName 192.0.2.1' 'User ops' "IdentityFile /srv/$key" >> config
done
# ssh ignores HOME. Unlike dash, bash keeps the signal mask.
printf '#!/bin/bash\nexec /usr/bin/ssh -F /srv/config "$@"\n' > bin/ssh
chmod +x bin/ssh
chown -R 65534:65534 .
