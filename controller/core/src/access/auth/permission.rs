//! Permissions, the built-in roles, and the rights that a caller has through them.

use std::collections::{BTreeMap, BTreeSet};

macro_rules! permissions {
    ($($variant:ident $name:literal $least:ident $scope:ident $description:literal,)*) => {
        /// Something that a role can allow. Its name is stored in roles and appears in the `.proto` files.
        #[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
        pub enum Permission {
            $(#[doc = $description] $variant,)*
        }

        impl Permission {
            pub const ALL: &[Self] = &[$(Self::$variant,)*];

            pub const fn name(self) -> &'static str {
                match self { $(Self::$variant => $name,)* }
            }

            pub const fn description(self) -> &'static str {
                match self { $(Self::$variant => $description,)* }
            }

            /// The least privileged built-in role that has this permission.
            const fn least_role(self) -> BuiltInRole {
                match self { $(Self::$variant => BuiltInRole::$least,)* }
            }

            /// Whether this permission has an effect when it is granted on a pool.
            pub const fn is_pooled(self) -> bool {
                match self { $(Self::$variant => matches!(Reach::$scope, Reach::Pool),)* }
            }
        }
    };
}

enum Reach {
    Cluster,
    Pool,
}

permissions! {
    ClusterView "cluster.view" Viewer Cluster "See the cluster, its nodes, storages and metrics, and run what-if",
    ClusterManage "cluster.manage" Admin Cluster "Change the cluster's settings, and add, label and remove hosts",
    NodeMaintain "node.maintain" Operator Cluster "Drain and resume nodes, and validate the cluster",
    NodeFence "node.fence" Admin Cluster "Assert that an unreachable node is powered off",
    VmView "vm.view" Viewer Pool "See VMs with their tasks, events, disks, images and networks",
    VmPower "vm.power" Operator Pool "Start, stop, pause, save and restore VMs",
    VmConsole "vm.console" Operator Pool "Use the consoles of VMs, and read their logs",
    VmMigrate "vm.migrate" Operator Cluster "Migrate VMs, and choose their nodes",
    VmCreate "vm.create" Operator Pool "Create and clone VMs",
    VmEdit "vm.edit" Operator Pool "Change the hardware, rules and tags of VMs",
    VmMonitor "vm.monitor" Admin Pool "Set the application monitors of VMs, whose commands run as root in the guests",
    VmCheckpoint "vm.checkpoint" Operator Pool "Take, restore and delete checkpoints",
    VmDelete "vm.delete" Operator Pool "Delete VMs",
    VmExport "vm.export" Admin Pool "Download the disks of VMs and the contents of backups",
    VolumeManage "volume.manage" Operator Pool "Create, grow, rename and delete managed disks; on the cluster, also images and uploads",
    VolumeFetch "volume.fetch" Admin Cluster "Have a node download images and OVAs from URLs, which can name servers in the hosts' networks",
    HostPaths "host.paths" Admin Cluster "Give VMs any file, device, bridge or tap of a host, which amounts to full control",
    StorageManage "storage.manage" Admin Cluster "Add, move and remove storages",
    NetworkFirewall "network.firewall" Operator Cluster "Set firewall rules, and quarantine VMs",
    NetworkManage "network.manage" Admin Cluster "Create and delete networks and port forwards",
    BackupView "backup.view" Viewer Cluster "See backups, repositories and policies",
    BackupRun "backup.run" Operator Cluster "Create, cancel and verify backups",
    BackupRestore "backup.restore" Operator Cluster "Restore VMs from backups",
    BackupManage "backup.manage" Admin Cluster "Manage repositories and policies, and delete backups",
    DrView "dr.view" Viewer Cluster "See sites, replications, recovery plans and their reports",
    DrTest "dr.test" Operator Cluster "Run test failovers",
    DrRun "dr.run" Admin Cluster "Switch over and fail over to another site",
    DrManage "dr.manage" Admin Cluster "Manage sites, replications and recovery plans",
    NotificationManage "notification.manage" Admin Cluster "Manage webhooks and mail notifications",
    AuditView "audit.view" Admin Cluster "Read and export the audit log",
    AccessManage "access.manage" Admin Cluster "Manage users, roles, tokens, directories and pools, which amounts to full control",
}

impl Permission {
    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.iter().copied().find(|permission| permission.name() == name)
    }
}

/// Each role includes all permissions of the one before it.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub enum BuiltInRole {
    Viewer,
    Operator,
    Admin,
}

impl BuiltInRole {
    pub const ALL: [Self; 3] = [Self::Viewer, Self::Operator, Self::Admin];

    pub const fn name(self) -> &'static str {
        match self {
            Self::Viewer => "viewer",
            Self::Operator => "operator",
            Self::Admin => "admin",
        }
    }

    pub fn from_name(name: &str) -> Option<Self> {
        Self::ALL.into_iter().find(|role| role.name() == name)
    }

    pub fn permissions(self) -> BTreeSet<Permission> {
        Permission::ALL.iter().copied().filter(|it| it.least_role() <= self).collect()
    }
}

/// A caller's permissions, on the cluster and on pools.
#[derive(Clone, Default, PartialEq, Eq, Debug)]
pub struct Rights {
    pub cluster: BTreeSet<Permission>,
    /// Further permissions, by pool.
    pub pools: BTreeMap<String, BTreeSet<Permission>>,
}

impl Rights {
    /// The rights of an administrator certificate.
    pub fn all() -> Self {
        Self { cluster: BuiltInRole::Admin.permissions(), pools: BTreeMap::new() }
    }

    /// Adds a role's permissions on a pool, or on the cluster.
    pub fn add(&mut self, permissions: impl IntoIterator<Item = Permission>, pool: Option<&str>) {
        let permissions = permissions.into_iter();
        match pool {
            None => self.cluster.extend(permissions),
            Some(pool) => {
                let pooled = permissions.filter(|permission| permission.is_pooled());
                self.pools.entry(pool.to_owned()).or_default().extend(pooled);
            }
        }
    }

    /// Whether the caller has the permission on the whole cluster.
    pub fn has(&self, permission: Permission) -> bool {
        self.cluster.contains(&permission)
    }

    /// Whether the caller has the permission for an object in `pool`, or, with `None`, for one outside any pool.
    pub fn has_in(&self, permission: Permission, pool: Option<&str>) -> bool {
        let granted = pool.and_then(|pool| self.pools.get(pool));
        self.has(permission) || granted.is_some_and(|granted| granted.contains(&permission))
    }

    /// Whether the caller has the permission on the cluster or on any pool.
    pub fn has_anywhere(&self, permission: Permission) -> bool {
        self.has(permission) || self.pools.values().any(|granted| granted.contains(&permission))
    }
}
