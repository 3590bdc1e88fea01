#!/bin/sh
# mpirun calls this in place of ssh, with OPTIONS HOST COMMAND. As ssh does, it ends with 255 when the host dies.
while [ "${1#-}" != "$1" ]; do shift; done
cd "${0%/*}/$1" || exit
shift
TMPDIR=$PWD nsenter --target "$(cat process)" --all sh -c "$*"
status=$?
[ $status -lt 128 ] || exit 255
exit $status
