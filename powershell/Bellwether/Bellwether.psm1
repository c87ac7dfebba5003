# Every failure that a command reports. Code is the REST API's error code, or one of those in the manual.
class BellwetherException : System.Exception {
    [string] $Code
    [string] $Remedy

    BellwetherException([string] $code, [string] $message, [string] $remedy) : base($message) {
        $this.Code = $code
        $this.Remedy = $remedy
    }
}

# Set by Connect-Bellwether.
$script:Connection = $null

foreach ($part in 'Errors', 'Legacy', 'Http', 'Objects', 'Connection', 'Tasks', 'VM', 'Power', 'Transfer', 'Cluster', 'Backup',
    'Maintenance', 'Protection', 'Replication', 'Recovery') {
    . (Join-Path $PSScriptRoot "$part.ps1")
}
