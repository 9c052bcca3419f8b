#!/bin/sh
# Runs a command as root, where its mistakes do not reach the machine. It gets its own network,
# processes and cgroup, since BPF programs attach to the top cgroup that they see. Disks are read-only.
# This is no defence against malicious code.
set -eu
if [ $$ != 1 ]; then
	groups=$(findmnt -nf -t cgroup2 -o TARGET)/carom-mutate
	rmdir "$groups"/*/ 2>/dev/null || true # those that are empty, which may hit another run between its next two steps
	join() { mkdir -p "$groups/$$" && echo $$ >"$groups/$$/cgroup.procs"; }
	join || join || join
	exec unshare --net --mount --cgroup --pid --kill-child --mount-proc "$0" "$@"
fi
for disk in $(findmnt -nl --real -O rw -o TARGET); do
	mount -o remount,bind,ro "$disk"
done
umount -l /sys
mount -t sysfs sysfs /sys
mount -t cgroup2 cgroup2 /sys/fs/cgroup
mount -t tmpfs tmpfs /run
ip link set lo up
TMPDIR=/run "$@" || exit # the shell stays process 1, for which signals work differently
