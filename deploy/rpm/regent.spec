# deploy/rpm/build defines the macros that begin with regent_. The files and the scripts are those of deploy/package.

# The files are final: rpmbuild must not strip, compress or rewrite them.
%global __os_install_post %{nil}
%global debug_package %{nil}
%global _build_id_links none
# The hooks are optional, and so are their interpreters.
%global __requires_exclude_from ^/usr/share/
# Red Hat 8 reads this format.
%global _rpmformat 4
# The package records neither the machine nor the time of its build.
%global _buildhost localhost
%global source_date_epoch_from_changelog 0
%global use_source_date_epoch_as_buildtime 1
%global clamp_mtime_to_source_date_epoch 1

Name: regent
Version: %{regent_version}
Release: %{regent_revision}
Summary: %{regent_summary}
License: Apache-2.0
Group: Applications/Databases
Packager: %{regent_maintainer}
# regent-adopt and the script that `regent deploy` writes use these. Each Debian host has them.
# Only drivers need util-linux 2.33, and requiring that version would exclude Red Hat 8.
Requires: coreutils, diffutils, grep, sed, util-linux
Requires(post): coreutils, shadow-utils
Requires(preun): coreutils, grep
Suggests: logrotate, iproute, iputils, pgbackrest, jq, barman-cli, age

%description
%{regent_description}

%install
cp -a "%{regent_work}/root/." "%{buildroot}"

%post
%include %{regent_scripts}/after-install

%preun
# The argument counts the versions that stay installed. It is 1 in an upgrade.
[ "$1" = 0 ] || exit 0
%include %{regent_scripts}/before-removal

%postun
[ "$1" = 0 ] || exit 0
%include %{regent_scripts}/after-removal

%files -f %{regent_work}/files
