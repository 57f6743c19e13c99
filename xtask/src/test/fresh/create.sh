#!/bin/sh
# Builds a minimal Debian 13 with only what the README asks for, and a user who has a clone. Runs as root.
# Usage: create.sh ROOT BUNDLE SYSROOT PROGRAM...
set -eu
root=$1 bundle=$2 sysroot=$3
shift 3

# The root reaches the same mirrors as the host, through the same proxies.
apt-config dump Acquire | grep -E '^Acquire::(https?::|Check-)' >"$root.apt" || true
mmdebstrap --mode=root --variant=apt --aptopt="$root.apt" \
    --include=ca-certificates,gcc,git,libc6-dev,mount,passwd,sudo trixie "$root"
cp /etc/ssl/certs/ca-certificates.crt "$root/etc/ssl/certs/"
cp /etc/hosts "$root/etc/"

cat >"$root/etc/apt/preferences.d/like-ubuntu" <<END
Package: llvm-23* libllvm23 rustc-web cargo-web
Pin: version *
Pin-Priority: -1
END
# The root shares the host's network, so its packages must start no daemon.
printf '#!/bin/sh\nexit 101\n' >"$root/usr/sbin/policy-rc.d"
chmod +x "$root/usr/sbin/policy-rc.d"

chroot "$root" useradd --create-home user
echo 'user ALL=(ALL:ALL) NOPASSWD: ALL' >"$root/etc/sudoers.d/user"
home=$root/home/user
mkdir -p "$home/.cargo/bin" "$home/.rustup/toolchains"
cp "$@" "$home/.cargo/bin/"
for proxy in cargo rustc rustdoc; do
    ln -s rustup "$home/.cargo/bin/$proxy"
done
version=$("$sysroot/bin/rustc" --version | cut -d" " -f2)
cp -a --reflink=auto "$sysroot/" "$home/.rustup/toolchains/$version-$(uname -m)-unknown-linux-gnu"
cp "$bundle" "$home/naru.bundle"
chroot "$root" chown -R user: /home/user
