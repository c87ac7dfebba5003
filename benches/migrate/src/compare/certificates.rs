//! Certificates for QEMU's mutual TLS.

use std::path::Path;

use anyhow::{Context, Result};
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
    KeyUsagePurpose,
};

/// Writes a new CA and the certificates of both ends, under the names that `tls-creds-x509` expects.
pub fn write(directory: &Path, address: &str) -> Result<()> {
    let write = |name: &str, pem: String| {
        let path = directory.join(name);
        std::fs::write(&path, pem).with_context(|| format!("write {}", path.display()))
    };
    let (mut ca, ca_key) = (CertificateParams::default(), KeyPair::generate()?);
    ca.distinguished_name.push(DnType::CommonName, "benchmark CA");
    ca.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    ca.key_usages = vec![KeyUsagePurpose::KeyCertSign];
    write("ca-cert.pem", ca.self_signed(&ca_key)?.pem())?;
    let issuer = Issuer::new(ca, ca_key);
    for (end, purpose) in [
        ("server", ExtendedKeyUsagePurpose::ServerAuth),
        ("client", ExtendedKeyUsagePurpose::ClientAuth),
    ] {
        let (mut leaf, key) = (CertificateParams::new([address.to_owned()])?, KeyPair::generate()?);
        leaf.distinguished_name.push(DnType::CommonName, end);
        leaf.extended_key_usages = vec![purpose];
        write(&format!("{end}-cert.pem"), leaf.signed_by(&key, &issuer)?.pem())?;
        write(&format!("{end}-key.pem"), key.serialize_pem())?;
    }
    Ok(())
}
