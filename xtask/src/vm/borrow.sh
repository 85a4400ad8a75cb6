#!/bin/busybox sh
# Init script for a guest that mounts the files of its host read-only and has only cgroup v2.
/bin/busybox mount -t devtmpfs dev /dev
/bin/busybox mount -t proc proc /proc
/bin/busybox --install -s /bin
while read -r module; do insmod "/modules/$module.ko" || echo "cannot load $module"; done < /modules/order
hostname guest
ifconfig lo 127.0.0.1 up
mkdir /host /own /new
mount -t 9p -o ro,trans=virtio,cache=loose,msize=512000 host /host
mount -t tmpfs own /own
mkdir /own/upper /own/work
mount -t overlay -o lowerdir=/host,upperdir=/own/upper,workdir=/own/work root /new
mount --move /dev /new/dev
mount -t proc proc /new/proc
mount -t sysfs sys /new/sys
mount -t cgroup2 cgroup /new/sys/fs/cgroup
mount -t tmpfs run /new/run
mkdir /new/dev/pts /new/dev/shm
mount -t devpts pts /new/dev/pts
chroot /new /sbin/mkfs.ext4 -q /dev/vda && mount -t ext4 /new/dev/vda /new/var/tmp
cp /story /bin/busybox /new/run
# A container's root cannot be pivoted out of an initramfs.
exec switch_root /new /bin/sh -c 'PATH=/usr/local/bin:/usr/sbin:/usr/bin /bin/sh -e /run/story; /run/busybox poweroff -f'
