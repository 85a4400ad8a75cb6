#!/bin/busybox sh
# The guest's init script: sets up the system, runs the scenario and powers off.
/bin/busybox mount -t devtmpfs dev /dev
/bin/busybox mount -t proc proc /proc
/bin/busybox mount -t sysfs sys /sys
/bin/busybox --install -s /bin
export PATH=/bin CAIRN_BIN=/bin/cairn HOME=/tmp
while read -r module; do insmod "/modules/$module.ko" || echo "cannot load $module"; done < /modules/order
hostname guest
suite=$(cat /suite)
[ "$suite" = pod ] && isolate="unshare -n"
mkfs.ext4 -q /dev/vda && mount /dev/vda /var/tmp &&
    $isolate sh -c "ifconfig lo 127.0.0.1 up && xtask vm --inside --suite $suite"
sync
poweroff -f
