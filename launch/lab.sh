#!/usr/bin/env bash
# Hosts on one machine, to try what happens on a cluster. Each has a network, a name and shared memory of its own. TCP joins them.
#
#   launch/lab.sh up 3 --rate 200mbit                             # lab1, lab2 and lab3; a host sends at most at this rate
#   launch/lab.sh up 3 --latency 20ms                             # the one-way delay between any two hosts; also with --rate
#   launch/lab.sh up 3 --disks sites                              # private disks: lab2 sees sites/lab2 as sites, and so on
#   launch/lab.sh run -n 8 python -m decentral run config.toml    # on all hosts, as launch/mpirun.sh does on one
#   launch/lab.sh on lab2 hostname                                # a command on one host
#   launch/lab.sh kill lab2                                       # all that runs there, as if its power failed for a moment
#   launch/lab.sh cut lab2 20                                     # its packets are lost for 20 seconds, and then this returns
#   launch/lab.sh off lab2                                        # its power fails: it leaves the network, and its processes end
#   launch/lab.sh boot lab2                                       # it comes back, with its disk
#   launch/lab.sh down lab2                                       # it does not come back
#   launch/lab.sh down
#
# It needs root, iproute2 and Open MPI 5, and for --latency vde-wirefilter. The hosts share all files outside the folder of --disks.
# Start a job from within that folder. `down` deletes none of its files.
# --latency takes whole milliseconds up to 1000. The processes of wirefilter carry every packet: they share the cores with the ranks,
# and limit the rate of a fast link.
# `run` fills the hosts in turn, each with the number of ranks divided by the number of hosts, rounded up. It ignores a scheduler's
# allocation and exported Open MPI variables that place ranks. For another placement, pass an option of mpirun: run -n 8 --map-by node
# LAB=name makes another lab beside the first: name1, name2, …
set -euo pipefail
die() { echo "lab.sh: $*" >&2; exit 2; }
usage="usage: launch/lab.sh up HOSTS [--rate 200mbit] [--latency 20ms] [--disks FOLDER] | run [--restarts TIMES [--min-hosts HOSTS]] -n RANKS command... | on HOST command... | kill HOST | cut HOST SECONDS | off HOST | boot HOST | down [HOST]"
here=$(cd "$(dirname "${BASH_SOURCE[0]}")" && pwd)
lab=${LAB:-lab}
disks_link=/run/decentral-$lab-disks # to the folder of --disks

[[ $(id -u) == 0 ]] || die "only root can make hosts: sudo bash launch/lab.sh ${*:-up 3}"
need() { for tool in "${@:2}"; do command -v "$tool" >/dev/null || die "there is no $tool: apt-get install $1"; done; } # PACKAGE PROGRAM...
need iproute2 ip tc

hosts() { ip netns list | grep -o "^$lab[0-9]\+" | sort -V || true; }

known() { hosts | grep -xF -- "$1" >/dev/null || die "there is no host '$1': give one of: $(hosts | xargs)"; } # HOST

end_processes() { # HOST
  for _ in {1..500}; do # until none is left: a process may start another, and takes a moment to end
    pids=$(ip netns pids "$1" 2>/dev/null) && [[ -n $pids ]] || break
    kill -9 $pids 2>/dev/null || true
    sleep 0.01
  done
}

down() { # HOST, or all. Its network goes first, so that nobody hears how its processes end.
  for host in ${1:-$(hosts) "$lab"}; do
    ip -n "$host" link set eth0 down 2>/dev/null || true
    end_processes "$host"
    ip netns del "$host" 2>/dev/null || true # its cable goes with it
  done
  [[ -n ${1:-} ]] || rm -f "$disks_link"
}

# A disabled port of a bridge drops packets, while the host still sees its link as up.
disconnect() { bridge -n "$lab" link set dev "port${1#"$lab"}" state 0; } # HOST
connect() { bridge -n "$lab" link set dev "port${1#"$lab"}" state 3; }    # HOST
is_connected() { [[ $(bridge -n "$lab" link show dev "port${1#"$lab"}" 2>/dev/null) != *"state disabled"* ]]; }

burst() { # RATE. The bytes of 4 ms, or a packet: what a host may send at once. With more, short runs would not notice the rate.
  local rate=${1^^} bytes
  bytes=$(($(numfmt --from=si "${rate%BIT}") / 8 / 250))
  echo $((bytes > 16000 ? bytes : 16000))
}

delay() { # NUMBER MILLISECONDS. Joins a host's port to the switch through a wire that holds back what the host sends.
  # Many kernels lack netem, so wirefilter is the wire.
  #   port - bridge "near" - tap "in" - wirefilter - tap "out" - switch
  ip -n "$lab" -batch - 2>/dev/null <<END || return
tuntap add in$1 mode tap
tuntap add out$1 mode tap
link add near$1 up type bridge
link set port$1 master near$1
link set in$1 master near$1 txqueuelen 10000 up
link set out$1 master switch txqueuelen 10000 up
END
  # wirefilter splits its two ends at the first colon, so the first cannot be tap://NAME. It is left empty, and read from the file
  # of the default network. That file is in a mount that ends with wirefilter, which ends with the switch's namespace.
  ip netns exec "$lab" unshare --mount bash -ec '
    mount -t tmpfs lab /dev/shm
    mkdir /dev/shm/.vde2
    echo "tap://in$0" >/dev/shm/.vde2/default.switch
    HOME=/dev/shm wirefilter --daemon -v ":tap://out$0" -d "LR$1"' "$1" "$2" </dev/null &>/dev/null || return
  for _ in {1..500}; do # a bridge forwards a moment after the wire has opened its tap
    [[ $(for tap in in out; do ip -n "$lab" -details link show "$tap$1"; done) != *forwarding*forwarding* ]] || return 0
    sleep 0.01
  done
  return 1
}

up() { # HOSTS RATE MILLISECONDS. The switch has a namespace too, so that no firewall of this machine has a say.
  ip netns add "$lab" 2>/dev/null || die "this machine allows no network namespaces: start a container with --privileged"
  ip -n "$lab" link add switch type bridge
  ip -n "$lab" link set switch up
  for ((i = 1; i <= $1; i++)); do
    ip netns add "$lab$i"
    ip -n "$lab" link add port$i type veth peer name eth0 netns "$lab$i"
    ip -n "$lab" link set port$i master switch up
    ip -n "$lab$i" addr add 10.77.0.$i/24 dev eth0
    ip -n "$lab$i" link set eth0 up
    ip -n "$lab$i" link set lo up
    [[ -z $2 ]] || tc -n "$lab$i" qdisc add dev eth0 root tbf rate "$2" burst "$(burst "$2")" latency 100ms
    [[ -z $3 ]] || delay $i "$3" || die "wirefilter did not start: --latency needs tap devices (/dev/net/tun)"
  done
}

on() { # HOST COMMAND... What is mounted here is seen by this command alone, and gone when it ends.
  exec ip netns exec "$1" env LAB="$lab" TMPDIR=/dev/shm unshare --uts --mount bash -c '
    hostname "$0"
    mount -t tmpfs lab /dev/shm
    { echo 127.0.0.1 localhost; for i in {1..250}; do echo "10.77.0.$i $LAB$i"; done; } >/dev/shm/hosts
    mount --bind /dev/shm/hosts /etc/hosts
    if [[ -n $1 ]]; then
      umount --lazy "$1" 2>/dev/null # the disk of the host that started this command
      mount --bind "$1/$0" "$1" || exit
      cd "$PWD" 2>/dev/null || cd "$1" # The working directory may be on that disk.
    fi
    exec "${@:2}"' "$1" "$(readlink "$disks_link")" "${@:2}"
}

forget_placement() { # Unsets what could move ranks. PRRTE has many synonyms, so only its harmless variables stay.
  for name in "${!PRTE_MCA_@}" "${!PMIX_MCA_@}" "${!OMPI_MCA_@}"; do
    case $name in
      *_verbose | *_keepalive_*) ;;
      PRTE_* | PMIX_MCA_*_param_files) unset "$name" ;;
      OMPI_MCA_orte_* | OMPI_MCA_prte_* | OMPI_MCA_rmaps* | OMPI_MCA_ras* | OMPI_MCA_plm* | OMPI_MCA_hwloc_*) unset "$name" ;;
    esac
  done
}

case ${1:-} in
  up)
    count= rate= latency= disks=
    while shift && (($#)); do
      case $1 in
        --rate)
          [[ ${2:-} =~ ^[1-9][0-9]{0,8}[kmg]bit$ ]] || die "--rate must be a positive whole number of kbit, mbit or gbit, such as 200mbit, not '${2:-}'"
          rate=$2 && shift
          ;;
        --latency)
          [[ ${2:-} =~ ^(0|[1-9][0-9]{0,2}|1000)ms$ ]] || die "--latency must be a whole number from 0ms to 1000ms, such as 20ms, not '${2:-}'"
          latency=${2%ms} && shift
          ;;
        --disks)
          [[ -n ${2:-} ]] || die "--disks must be followed by a folder"
          disks=$(realpath -m -- "$2") && shift
          ! mountpoint -q "$disks" || die "--disks '$disks' is a mount point: give a folder in it"
          ;;
        *)
          [[ $1 != -* && -z $count ]] || die "$usage"
          [[ $1 =~ ^[1-9][0-9]{0,2}$ && $1 -le 250 ]] || die "HOSTS must be a whole number from 1 to 250, not '$1'"
          count=$1
          ;;
      esac
    done
    [[ -n $count ]] || die "$usage"
    [[ $latency != 0 ]] || latency=
    [[ -z $latency ]] || need vde-wirefilter wirefilter
    down         # what is left of a lab that was killed
    trap down EXIT # also where it is stopped half-way
    trap 'exit 143' INT TERM
    up "$count" "$rate" "$latency"
    if [[ -n $disks ]]; then
      for host in $(hosts); do mkdir -p "$disks/$host" || die "--disks must be a folder that can be written"; done
      ln -s "$disks" "$disks_link"
    fi
    trap - EXIT
    ;;
  run)
    restarts=()
    while [[ ${2:-} == --restarts || ${2:-} == --min-hosts ]]; do restarts+=("${@:2:2}") && set -- run "${@:4}"; done
    [[ ${2:-} == -n && ${3:-} =~ ^[1-9][0-9]*$ && $# -gt 3 ]] || die "$usage"
    count=$(hosts | wc -l)
    ((count)) || die "there are no hosts: launch/lab.sh up 3"
    slots=$(hosts | sed "s/$/ slots=$((($3 + count - 1) / count))/")
    forget_placement
    # The hosts are filled in turn, whatever a file of parameters or the allocation of a scheduler says.
    export PRTE_MCA_rmaps_default_mapping_policy=slot PRTE_MCA_ras=^slurm,pbs,lsf,gridengine
    export PRTE_MCA_prte_default_hostfile=/dev/shm/slots PRTE_MCA_plm=ssh PRTE_MCA_plm_ssh_agent="$here/lab.sh"
    # Each host takes all cores for its own: ranks are bound to none, and give them away while they wait.
    export PRTE_MCA_hwloc_default_binding_policy=none OMPI_MCA_mpi_yield_when_idle=1
    export OMPI_MCA_pml=ob1 OMPI_MCA_btl=self,sm,tcp
    on "${lab}1" bash -c 'echo "$0" >/dev/shm/slots; exec bash "$@"' "$slots" "$here/mpirun.sh" "${restarts[@]}" "${@:2}"
    ;;
  on) [[ $# -gt 2 ]] || die "$usage"; on "${@:2}" ;;
  kill) [[ $# == 2 ]] || die "$usage"; ip netns pids "$2" | xargs -r kill -9 ;;
  cut)
    [[ $# == 3 && $3 =~ ^[0-9]+(\.[0-9]+)?$ ]] || die "$usage"
    known "$2"
    host=$2
    trap 'connect "$host"' EXIT
    disconnect "$host"
    sleep "$3"
    ;;
  off) [[ $# == 2 ]] || die "$usage"; known "$2"; disconnect "$2"; end_processes "$2" ;;
  boot) [[ $# == 2 ]] || die "$usage"; known "$2"; connect "$2" ;;
  down) down "${2:-}" ;;
  "$lab"[0-9]*) is_connected "$1" && (on "$1" bash -c "${*:2}") || exit 255 ;; # mpirun calls this in the place of ssh
  *) die "$usage" ;;
esac
