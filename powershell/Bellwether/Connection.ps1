function ConvertTo-ServerUrl([string] $Server) {
    $url = ($Server.Contains('://') ? $Server : "https://$Server") -as [uri]
    if (-not $url -or $url.Scheme -ne 'https' -or $url.UserInfo -or $url.PathAndQuery -ne '/') {
        throw (Get-Failure invalid_argument "'$Server' is not the address of a controller" 'give HOST, HOST:PORT or https://HOST:PORT')
    }
    $hasPort = $Server.Contains('://') -or $Server -match ':\d+/?$'
    "https://$($url.Host):$($hasPort ? $url.Port : 7443)"
}

function ConvertTo-Secret([string] $Text) {
    if ($Text.Trim() -notmatch '^[!-~]+$') { throw (Get-Failure invalid_argument 'the token is malformed' 'give the text that `bell token create` printed') }
    [Net.NetworkCredential]::new('', $Text.Trim()).SecurePassword
}

function Open-Session($Connection, [pscredential] $Credential, [string] $Code) {
    $login = @{ user = $Credential.UserName; password = ConvertFrom-SecureString $Credential.Password -AsPlainText; code = $Code }
    $reply = Invoke-Api POST /login $login -Connection $Connection
    if ($reply.code_required) {
        throw (Get-Failure code_required "user $($Credential.UserName) has a second factor" 'give the six digits from the authenticator app with -Code')
    }
    $Connection.Token = ConvertTo-Secret $reply.token
    $Connection.IsLogin = $true
}

function Close-Connection {
    if (-not ($old = $script:Connection)) { return }
    $script:Connection, $old.RetrySec = $null, 0
    try { if ($old.IsLogin) { $null = Invoke-Api DELETE /session -Connection $old } }
    catch [BellwetherException] {
        if ($_.Exception.Code -ne 'unauthenticated') { Write-Warning "The session stays valid until it expires: $($_.Exception.Message)" }
    }
    finally { $old.Client.Dispose() }
}

function Connect-Bellwether {
    <#
    .SYNOPSIS
    Connects to a cluster. The other commands use this connection.
    .PARAMETER Server
    One or more controllers, as HOST (port 7443), HOST:PORT or https://HOST:PORT. If one fails, the next is used.
    .PARAMETER Token
    An API token, as a string or a secure string.
    .PARAMETER Credential
    A local user, or USER@DIRECTORY, with the password.
    .PARAMETER Code
    The six digits of the user's second factor.
    .PARAMETER CaFile
    A PEM file with the CA certificates to trust instead of those of this computer.
    .PARAMETER SkipCertificateCheck
    Accepts any certificate. Whoever can intercept the connection then gets the token or password.
    .PARAMETER RetrySec
    How long a request is repeated while no controller answers or the cluster has no leader.
    .PARAMETER TimeoutSec
    How long one controller may take to answer.
    .EXAMPLE
    Connect-Bellwether n1, n2, n3 -Token $env:BELLWETHER_TOKEN -CaFile ./ca.pem
    .EXAMPLE
    Connect-Bellwether n1 -Credential alice@corp -CaFile ./ca.pem
    #>
    [CmdletBinding(DefaultParameterSetName = 'Credential')]
    [OutputType('Bellwether.Session')]
    param(
        [Parameter(Mandatory, Position = 0)] [string[]] $Server,
        [Parameter(Mandatory, ParameterSetName = 'Token')] [object] $Token,
        [Parameter(Mandatory, ParameterSetName = 'Credential')] [Management.Automation.Credential()] [pscredential] $Credential,
        [Parameter(ParameterSetName = 'Credential')] [ValidatePattern('^\d{6}$')] [string] $Code,
        [string] $CaFile,
        [switch] $SkipCertificateCheck,
        [ValidateRange(0, 3600)] [int] $RetrySec = 30,
        [ValidateRange(1, 86400)] [int] $TimeoutSec = 60
    )
    $new = @{ Current = 0; RetrySec = $RetrySec; TimeoutSec = $TimeoutSec }
    try {
        if ($CaFile -and $SkipCertificateCheck) {
            throw (Get-Failure invalid_argument '-CaFile and -SkipCertificateCheck contradict each other' 'give only -CaFile')
        }
        $new.Servers = @(foreach ($one in $Server) { ConvertTo-ServerUrl $one })
        $new.Client = Get-HttpClient ($CaFile ? $PSCmdlet.GetUnresolvedProviderPathFromPSPath($CaFile) : '') $SkipCertificateCheck
        if ($Credential) { Open-Session $new $Credential $Code }
        else { $new.Token = ConvertTo-Secret ($Token -is [securestring] ? (ConvertFrom-SecureString $Token -AsPlainText) : $Token) }
        $session = Invoke-Api GET /session -Connection $new
    }
    catch [BellwetherException] {
        if ($new.Client) { $new.Client.Dispose() }
        $PSCmdlet.ThrowTerminatingError((ConvertTo-ErrorRecord $_.Exception $Server))
    }
    Close-Connection
    $script:Connection = $new
    $session.server = $new.Servers[$new.Current]
    ConvertTo-Object $session Session
}

function Disconnect-Bellwether {
    <#
    .SYNOPSIS
    Forgets the connection. A session that was opened with a password ends; an API token stays valid.
    .EXAMPLE
    Disconnect-Bellwether
    #>
    [CmdletBinding(SupportsShouldProcess)]
    param()
    if ($script:Connection -and $PSCmdlet.ShouldProcess($script:Connection.Servers -join ', ', 'Disconnect')) { Close-Connection }
}

function Invoke-BwApi {
    <#
    .SYNOPSIS
    Calls any operation of the REST API, and returns its JSON as a hashtable with the API's own field names.
    .PARAMETER Path
    The path below /api/v1. {0}, {1} and so on are replaced by the escaped values of -Argument.
    .PARAMETER Body
    A hashtable or an object, or JSON text.
    .PARAMETER List
    The field of the reply that holds a list. Its items from all pages are returned.
    .EXAMPLE
    Invoke-BwApi /storages -List storages
    .EXAMPLE
    Invoke-BwApi '/vms/{0}/clone' -Argument web-1 -Method POST -Body @{ name = 'web-2'; keep_running = $true }
    #>
    [CmdletBinding(SupportsShouldProcess)]
    [OutputType([hashtable])]
    param(
        [Parameter(Mandatory, Position = 0)] [ValidatePattern('^/')] [string] $Path,
        [ValidateSet('GET', 'POST', 'PUT', 'PATCH', 'DELETE')] [string] $Method = 'GET',
        [string[]] $Argument,
        [hashtable] $Query = @{},
        [object] $Body,
        [string] $List
    )
    Invoke-Reported $PSCmdlet $Path {
        $route = ($Argument ? (Format-Path $Path $Argument) : $Path) -replace '^/api/v1(?=/)'
        if ($List -and $Method -ne 'GET') { throw (Get-Failure invalid_argument '-List needs the method GET' 'leave out -List') }
        if ($Body -and $Method -in 'GET', 'DELETE') { throw (Get-Failure invalid_argument "$Method takes no body" 'use -Query, or another -Method') }
        if ($List) { Get-Paged $route $List $Query }
        elseif ($Method -eq 'GET' -or $PSCmdlet.ShouldProcess($route, $Method)) { Invoke-Api $Method.ToUpperInvariant() $route $Body $Query }
    }
}
