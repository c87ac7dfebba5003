//! Managed networks with the real kernel, iproute2, nft and dnsmasq.

mod filters;
mod host;
mod overlays;
mod repair;
mod world;
