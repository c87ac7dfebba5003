//! The offsets and bits of the registers, named as in section 13 of Intel's manual for the 82540EM.

use std::ops::Range;

/// The size of the register space.
pub const BYTES: u32 = 0x2_0000;

pub const CTRL: u32 = 0x0000;
pub const STATUS: u32 = 0x0008;
pub const EECD: u32 = 0x0010;
pub const EERD: u32 = 0x0014;
pub const MDIC: u32 = 0x0020;
pub const VET: u32 = 0x0038;
pub const ICR: u32 = 0x00c0;
pub const ITR: u32 = 0x00c4;
pub const ICS: u32 = 0x00c8;
pub const IMS: u32 = 0x00d0;
pub const IMC: u32 = 0x00d8;
pub const RCTL: u32 = 0x0100;
pub const TCTL: u32 = 0x0400;
pub const LEDCTL: u32 = 0x0e00;
pub const PBA: u32 = 0x1000;
pub const RDBAL: u32 = 0x2800;
pub const RDBAH: u32 = 0x2804;
pub const RDLEN: u32 = 0x2808;
pub const RDH: u32 = 0x2810;
pub const RDT: u32 = 0x2818;
pub const TDBAL: u32 = 0x3800;
pub const TDBAH: u32 = 0x3804;
pub const TDLEN: u32 = 0x3808;
pub const TDH: u32 = 0x3810;
pub const TDT: u32 = 0x3818;
pub const STATISTICS: Range<u32> = 0x4000..0x4100;
pub const MTA: u32 = 0x5200;
/// 16 receive addresses, each in two registers.
pub const RA: Range<u32> = 0x5400..0x5480;
pub const VFTA: u32 = 0x5600;

pub const CTRL_RST: u32 = 1 << 26;
pub const CTRL_VME: u32 = 1 << 30;
pub const CTRL_PHY_RST: u32 = 1 << 31;

pub const ICR_TXDW: u32 = 1 << 0;
pub const ICR_TXQE: u32 = 1 << 1;
pub const ICR_LSC: u32 = 1 << 2;
pub const ICR_RXDMT0: u32 = 1 << 4;
pub const ICR_RXT0: u32 = 1 << 7;
pub const ICR_MDAC: u32 = 1 << 9;
pub const ICR_ALL: u32 = 0x1_ffff;

pub const RCTL_EN: u32 = 1 << 1;
pub const RCTL_UPE: u32 = 1 << 3;
pub const RCTL_MPE: u32 = 1 << 4;
pub const RCTL_LPE: u32 = 1 << 5;
pub const RCTL_RDMTS_SHIFT: u32 = 8;
pub const RCTL_MO_SHIFT: u32 = 12;
pub const RCTL_BAM: u32 = 1 << 15;
pub const RCTL_BSIZE_SHIFT: u32 = 16;
pub const RCTL_VFE: u32 = 1 << 18;
pub const RCTL_BSEX: u32 = 1 << 25;
pub const RCTL_SECRC: u32 = 1 << 26;

pub const TCTL_EN: u32 = 1 << 1;
pub const TCTL_PSP: u32 = 1 << 3;

pub const RAH_AV: u32 = 1 << 31;

/// The mask of writable bits, for registers whose writes have no side effects.
pub fn writable(offset: u32) -> u32 {
    match offset {
        RDBAL | TDBAL => !0xf,
        RDLEN | TDLEN => 0xf_ff80,
        RDH | RDT | TDH | TDT | ITR | VET => 0xffff,
        _ if RA.contains(&offset) && offset & 4 != 0 => RAH_AV | 0x3_ffff,
        RCTL | TCTL | RDBAH | TDBAH | MTA..0x5480 | VFTA..0x5800 => !0,
        // The rest has no effect here, but drivers and their self-tests read it back.
        // FCAH, FCT, FCTTV and the interrupt delays:
        0x002c | 0x0030 | 0x0170 | 0x2820 | 0x282c | 0x3820 | 0x382c => 0xffff,
        // CTRL_EXT, FCAL, TXCW, TIPG, AIFS and LEDCTL:
        0x0018 | 0x0028 | 0x0178 | 0x0410 | 0x0458 | LEDCTL => !0,
        // FCRTL, FCRTH, RXDCTL, RSRPD, TXDMAC, TXDCTL and TSPMT:
        0x2160 | 0x2168 | 0x2828 | 0x2c00 | 0x3000 | 0x3828 | 0x3830 => !0,
        // RXCSUM, wake-up and manageability:
        0x5000 | 0x5800 | 0x5808 | 0x5820 | 0x5838..0x5890 => !0,
        _ => 0,
    }
}
