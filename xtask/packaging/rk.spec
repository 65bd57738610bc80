# Package the files unchanged, without build times or host names, in a format that old versions of RPM read.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none
%global _buildhost reproducible
%global _binary_payload w6.gzdio
%global _rpmformat 4
%global source_date_epoch_from_changelog 0
%global use_source_date_epoch_as_buildtime 1

Name: rk
Version: @VERSION@
Release: 1
Summary: @SUMMARY@
License: Apache-2.0
Packager: The rk project
AutoReqProv: no
Recommends: container-selinux
Recommends: policycoreutils
OrderWithRequires: container-selinux, policycoreutils

%description
rk contains the Kubernetes control plane, a node agent and a container runtime.
Enable rk.service on a server, or rk-agent.service on an agent.

%install
mkdir -p "%{buildroot}"
cp -a "$PACKAGE_ROOT/." "%{buildroot}"

%post
@FUNCTIONS@
if [ "$1" -eq 1 ]; then after_install; else after_upgrade; fi

%preun
@FUNCTIONS@
if [ "$1" -eq 0 ]; then before_removal; fi

%postun
@FUNCTIONS@
if [ "$1" -eq 0 ]; then reload_units; fi

%files
%defattr(-,root,root,-)
/usr/bin/rk
/usr/lib/systemd/system/*.service
/usr/share/selinux/packages/rk.cil
/usr/share/bash-completion/completions/rk
/usr/share/fish/vendor_completions.d/rk.fish
/usr/share/zsh/site-functions/_rk
%doc /usr/share/man/man1/*
%dir /usr/share/licenses/rk
%license /usr/share/licenses/rk/LICENSES.txt
