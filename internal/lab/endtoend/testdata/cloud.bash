# The shell of each machine in TestCloudPage reads this file. It stands in for the commands of docs/CLOUD.md that need
# the Internet or systemd. The shell has an empty /etc and /run of its own, and the machines' homes are in one folder.
# $TREE is the clone, $BUILT the command carom, and $AWK the program awk.

mount --no-mtab -t tmpfs -o mode=755 tmpfs /dev/net
mknod -m 666 /dev/net/tun c 10 200 # Without udev, only root may open the machine's own.
ln -s "$AWK" /usr/local/bin/awk    # Debian's link leads through /etc.
echo root:x:0:0::/:/bin/sh >/etc/passwd
echo root:x:0: >/etc/group
mkdir /etc/pam.d
printf '%s required pam_permit.so\n' auth account session >/etc/pam.d/runuser

.ci/release() { mkdir release && cp "$BUILT" "release/carom_$3_amd64.deb"; }

scp() {
	local to=${!#}
	to=${to#root@}
	mkdir -p "../${to%:}" && cp "${@:1:$#-1}" "../${to%:}/"
}

apt() {
	case $* in
	'install ./carom_'*) unpack "$2" && (set -- configure && . "$TREE/examples/carom/dist/postinst") ;;
	'install hcloud-cli curl jq' | 'install awscli') ;;
	*) return 1 ;;
	esac
}

unpack() {
	install "$1" /usr/local/bin/carom && install -Dt /run/share/carom/move "$TREE"/examples/move/* &&
		mount --no-mtab -t overlay -o lowerdir=/run/share:/usr/share overlay /usr/share
}

reboot() { :; } # The test switches the host off.

systemctl() {
	case $* in
	'enable --quiet carom.service carom-guard.service') ;;
	'start carom') start_router ;;
	'disable --now carom carom-guard') kill $router && wait $router ;;
	'start nginx') start_nginx old ;;
	'stop nginx') kill $nginx && wait $nginx ;;
	'restart nginx') systemctl stop nginx && sleep 0.5 && start_nginx new ;;
	*) return 1 ;;
	esac
}

# start_router does what carom.service does, without its sandbox.
start_router() {
	local unit=$TREE/examples/carom/dist/carom.service capabilities
	capabilities=$(sed -n 's/^AmbientCapabilities=//p' "$unit" | sed 's/CAP_/+/g' | tr 'A-Z ' 'a-z,')
	eval "$(sed -n 's/^ExecStartPre=-+//p' "$unit")"
	: >/run/router.log
	install -d -o carom -g carom /run/carom
	env -C / HOME=/nonexistent setpriv --reuid carom --regid carom --init-groups --no-new-privs \
		--inh-caps "$capabilities" --ambient-caps "$capabilities" carom run &> >(tee -a /run/router.log >>~/router.log) &
	router=$!
	until grep -q 'the router is running' /run/router.log; do
		kill -0 $router || return
		sleep 0.1
	done
}

# start_nginx RELEASE starts a server that answers with its host, its release and the client's address.
start_nginx() {
	cat >/run/nginx.conf <<-CONF
		user root; daemon off; master_process off; pid /run/nginx.pid;
		events {}
		http {
			$(printf '%s_temp_path /run/nginx;' client_body proxy fastcgi uwsgi scgi)
			access_log off;
			keepalive_timeout 1h; # A test holds a connection through takeovers, which a busy machine draws out.
			server { listen 80; return 200 "\$hostname $1 \$remote_addr\n"; }
		}
	CONF
	nginx -e stderr -c /run/nginx.conf &
	nginx=$!
}
