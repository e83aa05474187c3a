# dist/release stages the files, and defines `staged` and `waxseal_version`.

# Keep the binary identical to the one in the other packages.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none
%global _buildhost localhost
%global use_source_date_epoch_as_buildtime 1
%global clamp_mtime_to_source_date_epoch 1
%global helper /usr/libexec/waxseal/package-helper

Name: waxseal
Version: %{waxseal_version}
Release: 1
Summary: Control plane for Docker Swarm mode
License: Apache-2.0 OR MIT
Requires: coreutils, findutils, gawk, grep, sed, systemd

%description
Waxseal gives every node in a Docker Swarm cluster an identity, encrypts the
managers' data at rest, and delivers secrets only to the tasks that use them.
You manage it with the docker CLI, and Docker Engines can join it as workers.

%install
mkdir -p "%{buildroot}"
cp -a "%{staged}/." "%{buildroot}"

%post
# In all scripts, $1 is the number of versions that are installed after the step. Each script must
# exit with 0, because a failure can leave the transaction incomplete. They print errors instead.
if [ "$1" = 1 ]; then
    # If the package owned this directory, each upgrade would reset its permissions.
    mkdir -p /etc/waxseal
    systemctl --quiet enable waxseal.service || true
fi
if [ -d /run/systemd/system ]; then
    systemctl daemon-reload
    if [ "$1" = 1 ]; then action=restart; else action=try-restart; fi
    %{helper} restart systemctl "$action" waxseal.service
fi
exit 0

%preun
if [ "$1" = 0 ]; then
    data_root=$(%{helper} data-root)
    if [ -d /run/systemd/system ]; then
        %{helper} detach
        systemctl stop waxseal.service waxseal-backup.timer || true
    fi
    systemctl --quiet disable waxseal.service waxseal-backup.timer || true
    echo "waxseal: this node's state remains in ${data_root:-its data directory}, and its native tasks keep running"
    echo "waxseal: if you install the package again, also attach the engine and enable the backup timer again"
fi
exit 0

%postun
if [ "$1" = 0 ]; then
    # If the engine could not be detached, it gets its socket back at the next boot.
    for file in docker.socket.d/waxseal.conf waxseal.socket; do
        if grep -qs 'waxseal engine attach' "/etc/systemd/system/$file"; then
            rm "/etc/systemd/system/$file"
        fi
    done
fi
if [ -d /run/systemd/system ]; then
    systemctl daemon-reload
fi
exit 0

%files
%config(noreplace) /etc/needrestart/conf.d/waxseal.conf
/usr/bin/waxseal
/usr/lib/systemd/system/waxseal*
/usr/libexec/waxseal
/usr/share/bash-completion/completions/waxseal
/usr/share/fish/vendor_completions.d/waxseal.fish
/usr/share/zsh/site-functions/_waxseal
%doc /usr/share/doc/waxseal
%license /usr/share/licenses/waxseal
%doc /usr/share/man/man1/waxseal*
