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
        $this.Requests.Enqueue("$($request.Method) $($request.RequestUri.PathAndQuery) $body")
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
function Get-Request { $requests.ToArray() -replace '/api/v1' | ForEach-Object Trim }
function Get-LastEvent($Message) { "data: $(ConvertTo-Json $Message -Compress)`n`nevent: end`n`n" }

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

$shown = @{ id = 'a'; desired = 'stopped'; spec = @{ name = 'a' }; managed_disks = @{ '/a.raw' = 'a-0' } }
$unsupported = @{ error = @{ code = 'unimplemented' } }

Test-Case 'a restart and a deletion with disks are one request, except in release 0.2' {
    Use-Reply @{ task = 7 } (Get-TaskReply done)
    Restart-BwVM $vm -TurnOff
    Assert-Equal (Get-Request) 'POST /vms/a/reboot {"hard":true} GET /tasks/7'
    Use-Reply @{ error = @{ code = 'not_found' } } @{ task = 0 }
    Restart-BwVM $vm
    Assert-Equal (Get-Request)[1, 2] 'POST /vms/a/shutdown {} POST /vms/a/start {}'

    $disks = @{ volumes = @(@{ name = 'a-0'; path = '/a.raw'; used_by = @('a') }) }
    Use-Reply $shown $disks @{ deleted_disks = @('a-0') }
    Remove-BwVM $vm -DeleteDisks -Confirm:$false
    Assert-Equal (Get-Request)[-1] 'POST /vms/a/purge {"only_disks":["/a.raw"]}'
    Use-Reply $shown $disks $unsupported @{}
    Remove-BwVM $vm -DeleteDisks -Confirm:$false
    Assert-Equal (Get-Request)[3, 4] 'DELETE /vms/a DELETE /volumes/disk/a-0'
}

Test-Case 'the cluster starts a new VM, except in release 0.2' {
    Use-Reply (Get-LastEvent @{ vm_id = 'a'; start_task = 7 }) (Get-TaskReply done) $shown
    Assert-Equal (New-BwVM a -Start).Name a
    Assert-Match (Get-Request) '"start":true.* GET /tasks/7 GET /vms/a$'
    Use-Reply (Get-LastEvent @{ task = 7 }) (Get-TaskReply running)
    Assert-Equal ((New-BwVM a -Start -Detach).Id, $requests.Count) '7 2'
    foreach ($detach in $false, $true) {
        Use-Reply @{ error = @{ code = 'invalid_argument'; message = '`start` is not a field of ProvisionRequest' } } (Get-LastEvent @{ vm_id = 'a' }) $shown
        New-BwVM a -Start -Detach:$detach
        Assert-Equal ((Get-Request)[1] -match '"start"') $false
        Assert-Match (Get-Request)[3] '^POST /vms/a/start'
    }
}

Test-Case 'an OVA is downloaded and uploaded, or imported from a URL' {
    $directory = [IO.Directory]::CreateTempSubdirectory('bellwether-').FullName
    try {
        $written = Get-LastEvent @{ volume = @{ name = 'a-1' } }
        Use-Reply $written @{ error = @{ code = 'internal'; remedy = 'retry' } } @{}
        Assert-Failure internal { Export-BwVM $vm $directory }
        Assert-Equal (Get-ChildItem $directory -Force) ''
        Use-Reply $written contents @{}
        $file = Export-BwVM $vm $directory
        Assert-Equal ((Get-ChildItem $directory -Force).Name, (Get-Content $file)) 'a.ova contents'
        Assert-Equal (Get-Request)[1, 2] 'GET /exports/a-1 DELETE /volumes/export/a-1'

        Use-Reply @{} @{ task = 7 } (Get-TaskReply done) @{ work = @{ vm_id = 'a' } } $shown
        Assert-Equal ($file | Import-BwVM -Memory 64MB).Name a
        foreach ($part in '^POST /upload', 'name=a\b', 'vm.memory_mib=64', ' contents$') { Assert-Match (Get-Request)[1] $part }
    }
    finally { Remove-Item $directory -Recurse }
    Use-Reply (Get-LastEvent @{ vm_id = 'a'; start_task = 7 }) (Get-TaskReply done) $shown
    Assert-Equal (Import-BwVM -Uri https://files.invalid/a.ova -Start).Name a
    Assert-Match (Get-Request) '^POST /import .*"url":"https://files.invalid/a.ova".* GET /tasks/7 '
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
