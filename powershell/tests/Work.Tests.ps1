# Tests long work against scripted replies. It needs no cluster, and Module.Tests.ps1 runs it too.
. "$PSScriptRoot/Common.ps1"

# Connects the module to a client that gives these replies in order, and then repeats the last. Text is an event stream.
$connect = {
    param($Replies, $Requests)
    $client = [pscustomobject]@{ Replies = $Replies; Requests = $Requests }
    $client | Add-Member ScriptMethod SendAsync {
        param($request)
        $reply = $this.Replies[[math]::Min($this.Requests.Count, $this.Replies.Count - 1)]
        $body = $request.Content ? $request.Content.ReadAsStringAsync().Result : ''
        $this.Requests.Enqueue("$($request.Method) $($request.RequestUri.AbsolutePath) $body")
        $text, $type = $reply -is [string] ? ($reply, 'text/event-stream') : ((ConvertTo-Json $reply -Depth 8), 'application/json')
        $response = [Net.Http.HttpResponseMessage]::new($reply.error -is [hashtable] ? 400 : 200)
        $response.Content = [Net.Http.StringContent]::new($text, [Text.Encoding]::UTF8, $type)
        [Threading.Tasks.Task]::FromResult($response)
    }
    $connection = @{ Client = $client; Servers = @('https://controller.invalid'); Current = 0; TimeoutSec = 30; RetrySec = 5 }
    & (Get-Module Bellwether) { $script:Connection = $args[0] } $connection
}
$requests = [Collections.Concurrent.ConcurrentQueue[string]]::new()
function Use-Reply { $requests.Clear(); & $connect $args $requests }
function Get-TaskReply($Outcome, $Text = '') { @{ id = 7; outcome = $Outcome; error = $Text; operation = 'backup'; subject = 'backup of VM a' } }
function Get-ErrorEvent($Code, $Text) { "event: error`ndata: $(ConvertTo-Json @{ error = @{ code = $Code; message = $Text; remedy = 'retry' } } -Compress)`n`n" }

$vm = [pscustomobject]@{ PSTypeName = 'Bellwether.VM'; Id = 'a'; Name = 'a' }
$begun = "data: {`"task`":7}`n`n"

Test-Case 'a broken stream is followed to the result of its task' {
    foreach ($end in '', (Get-ErrorEvent unavailable 'the leader has changed')) {
        Use-Reply ($begun + $end) @{ error = @{ code = 'no_quorum' } } (Get-TaskReply running) (Get-TaskReply done) @{ backup = @{ backups = @(@{ id = 'b1' }) } }
        Assert-Equal (Backup-BwVM $vm).Id b1
        Assert-Match $requests.ToArray()[0] '"keep_running":true'
        Assert-Equal @($requests -like 'POST *').Count 1
    }
}

Test-Case 'a failure keeps its code, and cancels nothing' {
    Use-Reply ($begun + (Get-ErrorEvent unavailable 'the NAS is down')) (Get-TaskReply failed 'the NAS is down')
    Assert-Failure unavailable { Backup-BwVM $vm }
    Use-Reply $begun (Get-TaskReply failed 'the NAS is down')
    Assert-Failure task_failed { Backup-BwVM $vm }
    Assert-Equal $requests.Count 2
}

Test-Case 'release 0.2 gets the request without the new fields' {
    $refusal = @{ error = @{ code = 'invalid_argument'; message = '`keep_running` is not a field of CreateBackupRequest' } }
    Use-Reply $refusal "data: {`"backups`":[{`"id`":`"b1`"}]}`n`nevent: end`n`n"
    Assert-Equal (Backup-BwVM $vm).Id b1
    Assert-Equal ($requests.ToArray()[1] -match 'keep_running|detach') $false
}

Test-Case '-Detach returns the task, and -Result the report of a task that fails' {
    Use-Reply "${begun}event: end`n`n" (Get-TaskReply running) (Get-TaskReply failed broken) @{ recovery = @{ report = @{ error = 'broken' } } }
    $result = Backup-BwVM $vm -Detach | Wait-BwTask -Result -ErrorAction SilentlyContinue -ErrorVariable failures
    Assert-Match $requests.ToArray()[0] '"detach":true'
    Assert-Equal ($result.Report.Error, $failures[-1].Exception.Code) 'broken task_failed'
}

Test-Case 'Ctrl+C cancels the task' {
    $requests.Clear()
    $shell = [powershell]::Create().AddCommand('Import-Module').AddArgument("$PSScriptRoot/../Bellwether")
    $null = $shell.AddStatement().AddScript("$connect").AddArgument(@($begun, (Get-TaskReply running))).AddArgument($requests).Invoke()
    $shell.Commands.Clear()
    $running = $shell.AddCommand('Backup-BwVM').AddArgument($vm).BeginInvoke()
    while ($requests.Count -lt 2 -and -not $running.IsCompleted) { Start-Sleep -Milliseconds 20 }
    # This is what the console does on Ctrl+C.
    $shell.Stop()
    $shell.Dispose()
    Assert-Match $requests.ToArray()[-1] '^POST /api/v1/tasks/7/cancel'
}

exit $script:failed
