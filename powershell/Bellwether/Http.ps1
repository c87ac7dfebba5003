# Requests to the REST API: TLS, failover between controllers, retries, paging, event streams and files.

using namespace System.Net.Http
using namespace System.Security.Cryptography.X509Certificates

# Before PowerShell 7.5, ConvertFrom-Json cannot be told to leave text that looks like a date alone.
$script:JsonOptions = @{ AsHashtable = $true; Depth = 64 }
if ((Get-Command ConvertFrom-Json).Parameters.ContainsKey('DateKind')) { $script:JsonOptions.DateKind = 'String' }

function Get-HttpClient([string] $CaFile, [bool] $SkipCertificateCheck) {
    if ($SkipCertificateCheck) {
        $handler = [HttpClientHandler]::new()
        $handler.ServerCertificateCustomValidationCallback = [HttpClientHandler]::DangerousAcceptAnyServerCertificateValidator
    }
    else {
        $handler = [SocketsHttpHandler]::new()
        $handler.ConnectTimeout = [timespan]::FromSeconds(5)
    }
    if ($CaFile) {
        # This replaces only the trusted roots. The host name and the validity period are checked as always.
        $policy = [X509ChainPolicy]@{ TrustMode = 'CustomRootTrust'; RevocationMode = 'NoCheck' }
        $remedy = "give the cluster's CA certificate in PEM format"
        try { $policy.CustomTrustStore.ImportFromPemFile($CaFile) }
        catch { throw (Get-Failure invalid_argument "cannot read ${CaFile}: $($_.Exception.GetBaseException().Message)" $remedy) }
        if (-not $policy.CustomTrustStore.Count) { throw (Get-Failure invalid_argument "$CaFile holds no certificate" $remedy) }
        $handler.SslOptions.CertificateChainPolicy = $policy
    }
    $handler.AllowAutoRedirect = $false
    $handler.UseCookies = $false
    $client = [HttpClient]::new($handler)
    $client.Timeout = [Threading.Timeout]::InfiniteTimeSpan
    $client
}

# Fills {0}, {1}... of a path with escaped names.
function Format-Path([string] $Template, [string[]] $Names) {
    foreach ($name in $Names) {
        # No escaping protects these: they would select another resource.
        if ($name -in '', '.', '..') { throw (Get-Failure invalid_argument "'$name' is not a name" 'give a name or an ID') }
    }
    $Template -f @($Names.ForEach({ [uri]::EscapeDataString($_) }))
}

function Format-Query([Collections.IDictionary] $Query) {
    $pairs = foreach ($entry in $Query ? $Query.GetEnumerator() : @()) {
        foreach ($value in $entry.Value) {
            $text = $value -is [bool] ? "$value".ToLowerInvariant() : "$value"
            if ($text) { [uri]::EscapeDataString($entry.Key) + '=' + [uri]::EscapeDataString($text) }
        }
    }
    $pairs -join '&'
}

# Waits in short steps, because Ctrl+C cannot interrupt a .NET call.
function Wait-Result([Threading.Tasks.Task] $Pending) {
    while ([Threading.Tasks.Task]::WaitAny(@($Pending), 200) -lt 0) { }
    $Pending.GetAwaiter().GetResult()
}

function ConvertFrom-ErrorBody([string] $Text, [int] $Status) {
    $failure = try { (ConvertFrom-Json $Text @script:JsonOptions).error } catch { $null }
    if ($failure -is [Collections.IDictionary]) { return Get-Failure $failure.code $failure.message $failure.remedy }
    Get-Failure "http_$Status" "the server answered with HTTP status $Status" 'check that the address is that of a controller'
}

function ConvertFrom-TransportError([Exception] $Exception, [string] $Server, [bool] $Changes) {
    $cause, $kind = $Exception.GetBaseException().Message, ''
    for ($inner = $Exception; $inner; $inner = $inner.InnerException) {
        if ($inner -is [HttpRequestException]) { $kind = "$($inner.HttpRequestError)" }
        if ($inner -is [Security.Authentication.AuthenticationException]) {
            return Get-Failure untrusted "cannot verify ${Server}: $cause" "give the cluster's CA with -CaFile, and use a name or address that is in the certificate"
        }
    }
    if ($Changes -and $kind -notin 'ConnectionError', 'NameResolutionError', 'SecureConnectionError') {
        return Get-Failure outcome_unknown "no reply from ${Server}: $cause" 'check with Get-BwTask -All whether the change was made'
    }
    Get-Failure unreachable "cannot reach ${Server}: $cause" 'check the address, and that the controller runs'
}

# Reads server-sent events, and returns the last message. A controller that is alive sends something every 15 s.
function Read-EventStream($Response, [scriptblock] $OnMessage) {
    $reader = [IO.StreamReader]::new((Wait-Result $Response.Content.ReadAsStreamAsync()))
    $kind, $last = '', $null
    while ($null -ne ($line = Wait-Result $reader.ReadLineAsync().WaitAsync([timespan]::FromSeconds(60)))) {
        if ($line -match '^event: ?(.*)') { $kind = $Matches[1] }
        if ($kind -eq 'end') { return $last }
        if ($line -notmatch '^data: ?(.*)') { continue }
        if ($kind -eq 'error') { throw (ConvertFrom-ErrorBody $Matches[1] 500) }
        $last = ConvertFrom-Json $Matches[1] @script:JsonOptions
        & $OnMessage $last
    }
    throw [IO.IOException]::new('the stream ended early')
}

# Reads a file into a stream. It gives up if a MiB takes a minute.
function Read-Download($Response, [IO.Stream] $Target) {
    $source, $buffer = (Wait-Result $Response.Content.ReadAsStreamAsync()), [byte[]]::new(1MB)
    while ($count = Wait-Result $source.ReadAtLeastAsync($buffer, $buffer.Length, $false).AsTask().WaitAsync([timespan]::FromSeconds(60))) {
        Invoke-FileAction $Target.Name { $Target.Write($buffer, 0, $count) }
    }
}

# One attempt at one controller.
function Send-Request($Connection, [string] $Server, [hashtable] $Call) {
    $request = [HttpRequestMessage]::new([HttpMethod]::new($Call.Method), "$Server/api/v1$($Call.Path)")
    $request.Headers.Add('Accept', $Call.OnMessage ? 'text/event-stream' : 'application/json')
    if ($Connection.Token) {
        $null = $request.Headers.TryAddWithoutValidation('Authorization', "Bearer $(ConvertFrom-SecureString $Connection.Token -AsPlainText)")
    }
    if ($Call.Key) { $request.Headers.Add('Idempotency-Key', $Call.Key) }
    if ($Call.Json) { $request.Content = [StringContent]::new($Call.Json, [Text.Encoding]::UTF8, 'application/json') }
    $cancel, $response = [Threading.CancellationTokenSource]::new([timespan]::FromSeconds($Connection.TimeoutSec)), $null
    # The timeout does not apply to the transfer of a file.
    if ($Call.Upload) {
        $Call.Upload.Position = 0
        $request.Content = [StreamContent]::new($Call.Upload)
        $request.Content.Headers.ContentType = 'application/octet-stream'
        $cancel.CancelAfter(-1)
    }
    try {
        Write-Verbose "$($Call.Method) $($request.RequestUri.AbsoluteUri)"
        $completion = $Call.OnMessage -or $Call.Download ? 'ResponseHeadersRead' : 'ResponseContentRead'
        $response = Wait-Result $Connection.Client.SendAsync($request, [HttpCompletionOption] $completion, $cancel.Token)
        if ($response.IsSuccessStatusCode -and $response.Content.Headers.ContentType.MediaType -eq 'text/event-stream' -and $Call.OnMessage) {
            $cancel.CancelAfter(-1)
            $Call.IsStreaming = $true
            return Read-EventStream $response $Call.OnMessage
        }
        if ($response.IsSuccessStatusCode -and $Call.Download) {
            $cancel.CancelAfter(-1)
            $Call.IsStreaming = $true
            return Read-Download $response $Call.Download
        }
        $text = Wait-Result $response.Content.ReadAsStringAsync()
        if (-not $response.IsSuccessStatusCode) {
            $failure = ConvertFrom-ErrorBody $text $response.StatusCode
            $failure.Data['RetryAfter'] = $response.Headers.Contains('Retry-After')
            throw $failure
        }
        if ($text) { try { ConvertFrom-Json $text @script:JsonOptions } catch { throw (ConvertFrom-ErrorBody '' $response.StatusCode) } }
    }
    catch [HttpRequestException], [IO.IOException], [OperationCanceledException], [TimeoutException] {
        throw (ConvertFrom-TransportError $_.Exception $Server ($Call.Method -ne 'GET'))
    }
    finally {
        $cancel.Cancel()
        $cancel.Dispose()
        if ($response) { $response.Dispose() }
    }
}

# Sends a request to one controller after the other until one answers. All attempts carry the same idempotency key.
# With -OnMessage the reply is a stream: the block sees each message, and the last one is returned. -Upload is the body
# in place of JSON, and -Download gets the body of the reply.
function Invoke-Api {
    param([string] $Method, [string] $Path, $Body, [Collections.IDictionary] $Query, [scriptblock] $OnMessage,
        [IO.Stream] $Upload, [IO.Stream] $Download, $Connection = $script:Connection)

    if (-not $Connection) { throw (Get-Failure not_connected 'not connected to a cluster' 'run Connect-Bellwether first') }
    if ($text = Format-Query $Query) { $Path += ($Path.Contains('?') ? '&' : '?') + $text }
    $call = @{ Method = $Method; Path = $Path; OnMessage = $OnMessage; Upload = $Upload; Download = $Download; IsStreaming = $false }
    if ($Method -ne 'GET' -and -not $Upload) { $call.Key = [guid]::NewGuid().ToString() }
    if ($Method -notin 'GET', 'DELETE') { $call.Json = $Body -is [string] ? $Body : (ConvertTo-Json ($Body ?? @{}) -Depth 32 -Compress) }
    $clock, $unknown, $count = [Diagnostics.Stopwatch]::StartNew(), $null, $Connection.Servers.Count
    for ($attempt = 1; ; $attempt++) {
        try { return Send-Request $Connection $Connection.Servers[$Connection.Current] $call }
        catch [BellwetherException] { $failure = $_.Exception }
        $passing = $failure.Code -in 'unreachable', 'untrusted', 'no_quorum', 'unavailable', 'rate_limited', 'outcome_unknown'
        if (-not $passing -and -not ($unknown -and (Test-StillRunning $failure))) { throw $failure }
        # A throttled login must not be repeated, and a stream cannot be resumed.
        if ($failure.Code -eq 'rate_limited' -and -not $Connection.Token) { throw $failure }
        if ($call.IsStreaming -or ($failure.Code -eq 'outcome_unknown' -and ($OnMessage -or $Upload))) { throw $failure }
        # A repeat gets no details, so keep the first cause.
        if ($attempt -eq 1) { $cause = $failure.Message }
        if ($failure.Code -eq 'outcome_unknown') { $unknown = Get-Failure outcome_unknown $cause $failure.Remedy }
        $Connection.Current = ($Connection.Current + 1) % $count
        if ($attempt % $count) { continue }
        # A later refusal does not show that an earlier attempt had no effect.
        if ($failure.Code -eq 'untrusted' -or $clock.Elapsed.TotalSeconds -ge $Connection.RetrySec) { throw ($unknown ?? $failure) }
        Write-Verbose "retrying: $($failure.Message)"
        Start-Sleep -Milliseconds ([math]::Min(200 * $attempt / $count, 2000))
    }
}

# Posts a request that release 0.2 lacks, and returns nothing there. If it is the VM that is not found, the older
# requests say so too.
function Invoke-IfSupported([string] $Path, [hashtable] $Body) {
    try { Invoke-Api POST $Path $Body }
    catch [BellwetherException] { if ($_.Exception.Code -notin 'not_found', 'unimplemented') { throw } }
}

# Returns the items of all pages of a list.
function Get-Paged([string] $Path, [string] $Field, [hashtable] $Query = @{}) {
    $next = $Query.Clone()
    do {
        $page = Invoke-Api GET $Path -Query $next
        $page[$Field]
        $next.page_token = $page['next_page_token']
    } while ($next.page_token)
}
