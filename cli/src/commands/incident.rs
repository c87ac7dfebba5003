//! `bell incident …`.

use bellwether_proto::v1;

use super::Session;
use crate::args::IncidentCommand;
use crate::client::Incidents;
use crate::exit::{Failure, Subject};
use crate::output::{ToJson, incident};

pub async fn run(session: &Session<'_>, command: IncidentCommand) -> Result<(), Failure> {
    let cluster = session.cluster()?;
    match command {
        IncidentCommand::List => {
            let call = async |mut client: Incidents| {
                client.list_incidents(v1::ListIncidentsRequest {}).await
            };
            let all = cluster.query("list the incidents", &Subject::Cluster, call).await?.incidents;
            session.output.table(
                &all.to_json(),
                &incident::list(&all),
                "there have been no incidents",
            )
        }
        IncidentCommand::Show { id } => {
            let call =
                async |mut client: Incidents| client.get_incident(v1::IncidentRequest { id }).await;
            let found =
                cluster.query(&format!("show incident {id}"), &Subject::Cluster, call).await?;
            session.output.result(&found.to_json(), || incident::details(&found))
        }
    }
}
