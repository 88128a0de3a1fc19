//! The configuration of the service in a lifecycle test: how it was created, and what it runs on.

use std::fmt;

use serde::{Deserialize, Serialize};

/// One shape.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Shape {
    /// How its first data came under Regent.
    pub origin: Origin,
    /// Where its instances are.
    pub layout: Layout,
    /// The instances in the primary's region.
    pub instances: u64,
    /// Lease mode, and not quorum mode.
    pub lease: bool,
    /// `on_too_few_sync = "degrade"`.
    pub degrade: bool,
    /// Each instance has a disk of a few hundred MiB.
    pub small_disk: bool,
    /// It begins on an old minor version of an older PostgreSQL.
    pub older: bool,
    /// Each data directory is a mount point.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub mount_point: bool,
}

/// How the first data came under Regent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Origin {
    /// By `regent agent init`.
    Init,
    /// From a running primary and a standby, with the defaults of `initdb`.
    Adopted,
    /// The same with the superuser `dba`, the locale `C` and the encoding LATIN1.
    Foreign,
    /// By `init` of the previous release, which also runs the first steps.
    Previous,
    /// By following a primary and a standby without Regent, and a takeover.
    Followed,
}

/// Where the instances are.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum Layout {
    /// In the zones of one region.
    Zones,
    /// Two more are in a second region, 40 ms away.
    Regions,
    /// The service is a site of a pair. The other site has two instances.
    Pair,
    /// In the zones of one region, with Valkey in place of PostgreSQL.
    Valkey,
}

impl Default for Shape {
    fn default() -> Self {
        Self {
            origin: Origin::Init,
            layout: Layout::Zones,
            instances: 3,
            lease: false,
            degrade: false,
            small_disk: false,
            older: false,
            mount_point: false,
        }
    }
}

impl Shape {
    /// Each shape that can be made.
    pub fn all() -> Vec<Self> {
        let mut all = Vec::new();
        for origin in
            [Origin::Init, Origin::Adopted, Origin::Foreign, Origin::Previous, Origin::Followed]
        {
            for layout in [Layout::Zones, Layout::Regions, Layout::Pair, Layout::Valkey] {
                for (instances, bits) in (1..=3).flat_map(|n| (0..32).map(move |bits| (n, bits))) {
                    let [lease, degrade, small_disk, older, mount_point] =
                        [1, 2, 4, 8, 16].map(|bit| bits & bit != 0);
                    all.push(Self {
                        origin,
                        layout,
                        instances,
                        lease,
                        degrade,
                        small_disk,
                        older,
                        mount_point,
                    });
                }
            }
        }
        all.retain(|shape| shape.defect().is_none());
        all
    }

    /// Why Regent or the lab cannot make it.
    pub fn defect(&self) -> Option<&'static str> {
        let is_plain = !(self.lease || self.degrade || self.older || self.is_adopted());
        Some(match self.layout {
            _ if !(1..=3).contains(&self.instances) => "a shape has one to three instances",
            _ if self.instances == 1 && !self.lease => "one instance needs `lease`",
            _ if self.lease && self.degrade => "`degrade` is for quorum mode",
            Layout::Regions if self.instances != 2 || !self.has_spare() => {
                "`regions` needs two instances, and `lease` or `degrade`"
            }
            Layout::Pair if self.instances != 3 || !is_plain => {
                "a pair has three instances in quorum mode, is not adopted, and has no older version"
            }
            Layout::Valkey if self.instances == 1 || *self != self.plain_lease() => {
                "`valkey` needs `lease` and two or three instances, and takes no other key"
            }
            _ => return None,
        })
    }

    fn plain_lease(&self) -> Self {
        Self { layout: self.layout, instances: self.instances, lease: true, ..Self::default() }
    }

    /// Whether its servers are not PostgreSQL.
    pub fn is_valkey(&self) -> bool {
        self.layout == Layout::Valkey
    }

    /// Whether another tool made its first data.
    pub fn is_adopted(&self) -> bool {
        matches!(self.origin, Origin::Adopted | Origin::Foreign | Origin::Followed)
    }

    /// Whether it takes writes without any one of its instances.
    pub fn has_spare(&self) -> bool {
        self.instances > if self.lease || self.degrade { 1 } else { 2 }
    }

    /// Whether no commit waits for a standby that is cloned. With `degrade` they wait until the set is
    /// emptied.
    pub fn can_spare_a_standby(&self) -> bool {
        self.instances > if self.lease { 1 } else { 2 }
    }

    /// Its traits, in words.
    pub fn traits(&self) -> Vec<&'static str> {
        let origin = [
            "made by init",
            "adopted",
            "adopted with another superuser",
            "previous release",
            "taken over",
        ];
        let count = ["one instance", "two instances", "three instances"];
        let mut all = vec![origin[self.origin as usize]];
        all.push(match self.layout {
            Layout::Zones => count[self.instances.clamp(1, 3) as usize - 1],
            Layout::Regions => "two regions",
            Layout::Pair => "a pair",
            Layout::Valkey => "Valkey",
        });
        all.push(if self.lease { "lease mode" } else { "quorum mode" });
        let flags = [
            (self.degrade, "degrade"),
            (self.small_disk, "small disk"),
            (self.older, "older version"),
            (self.mount_point, "mount point"),
        ];
        all.extend(flags.into_iter().filter(|flag| flag.0).map(|flag| flag.1));
        all
    }
}

impl fmt::Display for Shape {
    fn fmt(&self, to: &mut fmt::Formatter<'_>) -> fmt::Result {
        to.write_str(&self.traits().join(", "))
    }
}
